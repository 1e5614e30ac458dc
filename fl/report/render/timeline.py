"""Lay out each round as a Gantt chart for the report page, with one lane for the server and one per site."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from itertools import groupby

from fl.protocol import time_parts
from fl.report import formatting
from fl.report.facts import SEVERITY, Answer, Facts, Place, Round

MAX_LANES = 2500
"""Maximum number of lanes (sites × rounds) on the whole page."""

MAX_LANES_PER_ROUND = 1000
"""Maximum number of lanes in one round."""

SCALE = 1000
"""Length of the time axis in SVG units."""

MIN_BAR_WIDTH = 4.0
"""Minimum bar width in SVG units, so that short events remain visible."""


@dataclasses.dataclass(frozen=True, slots=True)
class Bar:
    """A bar with its start (``at``) and ``width`` in axis units; ``key`` selects the colour."""

    key: str
    at: float
    width: float


@dataclasses.dataclass(frozen=True, slots=True)
class Lane:
    """One site in one round.

    Attributes:
        site: Site ID.
        worst: The most severe outcome, which selects the colour.
        bars: One bar per request, from request to reply.
        outcome: The outcomes as text.
        update: The site's training reply, if one was used.
        metrics: Training and evaluation metrics, by source.
        sent_bytes: Bytes sent to the site.
        received_bytes: Bytes received from the site.
    """

    site: str
    worst: str
    bars: tuple[Bar, ...]
    outcome: str
    update: Answer | None
    metrics: dict[Place, dict[str, float]]
    sent_bytes: int
    received_bytes: int


@dataclasses.dataclass(frozen=True, slots=True)
class Timeline:
    """One round.

    Attributes:
        number: Round number.
        headline: How many sites replied, and the duration.
        problems: Summary of missing replies and retries; empty if there were none.
        ticks: Evenly spaced axis labels, from start to end.
        server: The bars of the server's lane.
        attempts: A description of each attempt.
        lanes: The sites by name. If there are too many, sites with problems come first.
        hidden: Number of sites omitted from ``lanes``.
        parts: The parts of the round's critical path, as text.
    """

    number: int
    headline: str
    problems: str
    ticks: tuple[str, ...]
    server: tuple[Bar, ...]
    attempts: tuple[str, ...]
    lanes: tuple[Lane, ...]
    hidden: int
    parts: str = dataclasses.field(default="", kw_only=True)


def timelines(facts: Facts) -> list[Timeline]:
    """Return the timelines of the latest rounds, newest first: as many as fit in ``MAX_LANES``, and at least one."""
    found: list[Timeline] = []
    lanes = 0
    for entry in reversed(facts.rounds):
        lanes += min(len({answer.site for answer in entry.answers}), MAX_LANES_PER_ROUND)
        if found and lanes > MAX_LANES:
            break
        found.append(timeline(entry))
    return found


def timeline(entry: Round) -> Timeline:
    """Build the timeline of one round."""
    axis = Axis(entry.opened_s, entry.ended_s)
    duration = formatting.seconds(axis.span_s)
    lanes = [_lane(entry, site, list(answers), axis) for site, answers in groupby(entry.answers, lambda a: a.site)]
    if len(lanes) > MAX_LANES_PER_ROUND:
        lanes.sort(key=lambda lane: (lane.worst in ("answered", "spare"), lane.site))
    shown = lanes[:MAX_LANES_PER_ROUND]
    missing = [f"{getattr(entry, key)} {key}" for key in ("failed", "silent", "late") if getattr(entry, key)]
    if len(entry.attempts) > 1:
        missing.append(f"{len(entry.attempts)} attempts")
    replied = f"{formatting.count(entry.survivors)} of {formatting.plural(entry.cohort, 'site')}"
    replied += " answered a query" if entry.phase == "query" else ""
    return Timeline(
        number=entry.number,
        headline=f"no training, {duration}" if entry.phase == "evaluate" else f"{replied} in {duration}",
        problems=", ".join(missing),
        ticks=tuple(formatting.seconds(share * axis.span_s) if share else "0 s" for share in (0, 0.5, 1)),
        server=tuple(_server(entry, axis)),
        attempts=tuple(_attempts(entry)),
        lanes=tuple(shown),
        hidden=len(lanes) - len(shown),
        parts=time_parts.describe(entry.parts_s),
    )


class Axis:
    """Maps run time in seconds to the units of a round's axis."""

    def __init__(self, start_s: float, stop_s: float) -> None:
        self.start_s, self.span_s = start_s, max(stop_s - start_s, 0.001)

    def bar(self, key: str, start_s: float, stop_s: float) -> Bar:
        """Return a bar, clipped to the round so that a late reply ends at the edge."""
        at, end = (SCALE * min(max(0.0, (value_s - self.start_s) / self.span_s), 1.0) for value_s in (start_s, stop_s))
        width = max(end - at, MIN_BAR_WIDTH)
        return Bar(key, round(min(at, SCALE - width), 1), round(width, 1))


def _server(entry: Round, axis: Axis) -> Iterator[Bar]:
    for attempt in entry.attempts:
        closed_s = entry.ended_s if attempt.closed_s is None else attempt.closed_s
        yield axis.bar("waiting" if attempt.abandoned else "training", attempt.opened_s, closed_s)
    if (closed := entry.attempts[-1].closed_s) is None:
        return
    folded_s = entry.ended_s if entry.folded_s is None else entry.folded_s
    yield axis.bar("folding", closed, folded_s)
    if entry.state in ("evaluating", "done"):
        yield axis.bar("sites", folded_s, entry.ended_s)


def _attempts(entry: Round) -> Iterator[str]:
    for attempt in entry.attempts:
        wanted = (
            f"{formatting.plural(attempt.wanted, 'reply', 'replies')} wanted, "
            f"quorum {formatting.count(attempt.quorum)}, "
        )
        asked = (
            f"{formatting.plural(attempt.online, 'site was', 'sites were')} online, "
            f"{formatting.count(attempt.cohort)} in the cohort, "
            f"{wanted if attempt.quorum else ''}deadline {formatting.seconds(attempt.deadline_s)}"
        )
        number = f"attempt {attempt.number}: " if len(entry.attempts) > 1 else ""
        if attempt.abandoned:
            end = f"abandoned with {formatting.plural(attempt.landed, 'update')}: {attempt.because}"
        else:
            end = f"closed when {attempt.because}" if attempt.because else "in progress"
        yield f"{number}{asked}; {end}"


def _lane(entry: Round, site: str, answers: Sequence[Answer], axis: Axis) -> Lane:
    good = {answer.phase: answer for answer in answers if answer.outcome == "answered"}
    places: dict[Place, str] = {"training": "train", "sites": "evaluate"}
    return Lane(
        site=site,
        worst=max((a.outcome for a in answers), key=SEVERITY.__getitem__),
        bars=tuple(_bar(entry, answer, axis) for answer in answers),
        outcome=_describe_outcomes(entry, answers),
        update=good.get("train"),
        metrics={place: good[phase].metrics for place, phase in places.items() if phase in good},
        sent_bytes=sum(a.sent_bytes for a in answers),
        received_bytes=sum(a.received_bytes for a in answers),
    )


def _bar(entry: Round, answer: Answer, axis: Axis) -> Bar:
    is_training = answer.phase == "train"
    stop_s = answer.came_s
    if stop_s is None and is_training:
        stop_s = entry.attempts[answer.attempt - 1].closed_s
    key = "evaluated" if not is_training and answer.outcome == "answered" else answer.outcome
    return axis.bar(key, answer.asked_s, entry.ended_s if stop_s is None else stop_s)


def _describe_outcomes(entry: Round, answers: Sequence[Answer]) -> str:
    """Describe the training outcome of each attempt, and the evaluation outcome if it was unsuccessful."""
    attempts: dict[str, list[int]] = {}
    for answer in answers:
        if answer.phase == "train":
            attempts.setdefault(_outcome(answer), []).append(answer.attempt)
    found = [
        f"attempt{'s' if len(numbers) > 1 else ''} {' and '.join(map(str, numbers))}: {text}"
        if len(entry.attempts) > 1
        else text
        for text, numbers in attempts.items()
    ]
    found += [
        f"{'evaluation' if answer.phase == 'evaluate' else 'other request'}: {_outcome(answer)}"
        for answer in answers
        if answer.phase != "train" and answer.outcome != "answered"
    ]
    return "; ".join(found)


def _outcome(answer: Answer) -> str:
    if answer.outcome == "waiting":
        return "no reply yet"
    return f"failed: {answer.reason}" if answer.outcome == "failed" else answer.reason or answer.outcome
