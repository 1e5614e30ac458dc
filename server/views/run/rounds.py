"""Read models of a run's rounds: the table of rounds and the per-site timeline. Used by the API and the dashboard."""

from __future__ import annotations

import dataclasses
import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.causes import PENDING, stored_cause
from fl.errors import InputError
from fl.report.facts.outcomes import unanswered_outcome
from fl.system.text import counted
from server.scheduler.states import FINISHED
from server.store.tables import Metric, Round, RoundReply
from server.views.page import Page, Visible, check_limit, find_run, number_of
from server.views.rows import from_row

MAX_REPLIES = 20_000
"""Maximum number of replies in a timeline; older rounds are dropped to stay within it."""

REASONS = 3
"""Maximum number of dropout reasons in a round's status text."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundRow:
    """One round, over all its attempts."""

    number: int
    state: str
    """``open``, ``closed``, ``abandoned`` or ``committed``."""
    words: str
    """Status text."""
    attempts: int
    stage: str
    """The stage of secure aggregation that closed last."""
    opened_s: float
    closed_s: float | None
    committed_s: float | None
    took_s: float | None
    """From the opening to the commit."""
    online: int
    cohort: int
    wanted: int
    quorum: int
    survivors: int
    because: str
    received_bytes: int
    fold_s: float | None
    model_digest: str
    metrics: Mapping[str, Mapping[str, float | None]]
    """By place and name."""
    outcomes: Mapping[str, int]
    """Number of sites per outcome (``landed``, ``failed``, ``late``, ``missing``, ``asked``) in the last attempt."""
    why: str = ""
    """Why sites dropped out, e.g. ``berlin failed: no column age; 2 sent no answer``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """A site's activity in one phase of a round."""

    round: int
    attempt: int
    phase: str
    """``train``, ``evaluate`` or ``secagg``; for a Flower app also ``query``, ``initialise`` or ``other``."""
    outcome: str
    code: str
    reason: str
    from_s: float
    """Unix time at which the request was sent."""
    to_s: float | None
    """When the site replied or timed out; ``None`` while the reply is pending."""
    size_bytes: int
    num_examples: int | None
    report: Mapping[str, Any]


@dataclasses.dataclass(frozen=True, slots=True)
class SiteSpans:
    """One site's activity in a range of rounds."""

    site: str
    spans: tuple[Span, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class Timeline:
    """The activity of each site in a range of rounds."""

    first: int
    last: int
    from_s: float
    to_s: float
    sites: tuple[SiteSpans, ...]


def rounds(
    session: Session, name: str, *, limit: int = 100, after: str = "", visible: Visible = None
) -> Page[RoundRow]:
    """Return a page of a run's rounds, newest first.

    Args:
        session: A read transaction.
        name: The run's name or number.
        limit: Page size.
        after: The last round number of the previous page.
        visible: Projects whose runs may be seen.

    Raises:
        NotFoundError: If there is no such run, or it is not visible.
    """
    check_limit(limit)
    run = find_run(session, name, visible).number
    query = select(Round).where(Round.run == run).order_by(Round.number.desc()).limit(limit + 1)
    if (last := number_of(after)) is not None:
        query = query.where(Round.number < last)
    found = list(session.scalars(query))
    shown = found[:limit]
    if not shown:
        return Page((), None)
    within = (shown[-1].number, shown[0].number)
    metrics: dict[int, dict[str, dict[str, float]]] = defaultdict(lambda: defaultdict(dict))
    for place, metric, number, value in session.execute(
        select(Metric.place, Metric.name, Metric.round, Metric.value).where(
            Metric.run == run, Metric.round.between(*within)
        )
    ):
        metrics[number][place][metric] = value
    outcomes: dict[int, dict[str, int]] = defaultdict(dict)
    for number, outcome, count in session.execute(
        select(RoundReply.round, RoundReply.outcome, func.count())
        .join(Round, (Round.run == RoundReply.run) & (Round.number == RoundReply.round))
        .where(
            RoundReply.run == run,
            RoundReply.round.between(*within),
            RoundReply.phase.not_in(("evaluate", "other")),
            # A received update also counts in later attempts; a missing reply counts only in its own.
            (RoundReply.attempt == Round.attempts) | (RoundReply.phase == "train") & (RoundReply.outcome == "landed"),
        )
        .group_by(RoundReply.round, RoundReply.outcome)
    ):
        outcomes[number][outcome] = count
    reasons = _reasons(session, run, shown)
    rows = tuple(_row(row, metrics[row.number], outcomes[row.number], reasons.get(row.number, "")) for row in shown)
    return Page(rows, str(rows[-1].number) if len(found) > limit else None)


def timeline(
    session: Session,
    name: str,
    *,
    first: int | None = None,
    last: int | None = None,
    now_s: float,
    visible: Visible = None,
) -> Timeline:
    """Return each site's activity in a range of rounds; the last ten unless ``first`` is given.

    Raises:
        InputError: If the range is empty.
        NotFoundError: If there is no such run, or it is not visible.
    """
    stored = find_run(session, name, visible)
    run = stored.number
    if stored.state in FINISHED or stored.state == "paused":  # its open requests are no longer waited for
        now_s = stored.changed_s
    newest = session.scalar(select(func.max(Round.number)).where(Round.run == run)) or 0
    last = newest if last is None else min(last, newest)
    first = max(1, last - 9) if first is None else max(1, first)
    if first > max(last, 1):
        raise InputError(f"the range of rounds {first} to {last} is empty", hint="first must not exceed last")
    found = session.scalars(
        select(RoundReply)
        .where(RoundReply.run == run, RoundReply.round.between(first, last))
        .order_by(RoundReply.round.desc(), RoundReply.number)
        .limit(MAX_REPLIES)
    ).all()
    by_site: dict[str, list[Span]] = defaultdict(list)
    for reply in found:
        by_site[reply.site].append(_span(reply, now_s))
    begins = [span.from_s for spans in by_site.values() for span in spans]
    ends = [span.to_s or now_s for spans in by_site.values() for span in spans]
    return Timeline(
        first=min((reply.round for reply in found), default=first),
        last=last,
        from_s=min(begins, default=now_s),
        to_s=max(ends, default=now_s),
        sites=tuple(
            SiteSpans(site, tuple(sorted(spans, key=lambda span: (span.round, span.from_s))))
            for site, spans in sorted(by_site.items())
        ),
    )


def _reasons(session: Session, run: int, shown: Sequence[Round]) -> dict[int, str]:
    """Return why sites dropped out of each round, most frequent reason first."""
    group = (RoundReply.round, RoundReply.outcome, RoundReply.reason, RoundReply.cause)
    found = session.execute(
        select(*group, func.count(), func.min(RoundReply.site), func.min(RoundReply.phase))
        .join(Round, (Round.run == RoundReply.run) & (Round.number == RoundReply.round))
        .where(
            RoundReply.run == run,
            RoundReply.round.between(shown[-1].number, shown[0].number),
            RoundReply.phase.not_in(("evaluate", "other")),
            RoundReply.attempt == Round.attempts,
            RoundReply.outcome.in_(("failed", "late", "missing", "waits")),
        )
        .group_by(*group)
        .order_by(func.count().desc(), RoundReply.outcome)
    )
    by_number = {row.number: row for row in shown}
    by_round: dict[int, list[str]] = defaultdict(list)
    for number, outcome, reason, cause, count, site, phase in found:
        row = by_number[number]
        unanswered = unanswered_outcome(
            stored_cause(row.cause), is_abandoned=row.state == "abandoned", is_masked=phase == "secagg"
        )
        label = {
            "failed": "failed",
            "late": "replied too late",
            "missing": "not waited for" if unanswered == "spare" else "sent no answer",
        }.get(outcome, "not approved yet" if cause in PENDING else "outside the training window")
        by_round[number].append(f"{site if count == 1 else count} {label}{f': {reason}' if reason else ''}")
    return {
        number: "; ".join(descriptions[:REASONS])
        + (f"; {counted(len(descriptions) - REASONS, 'more reason')}" if len(descriptions) > REASONS else "")
        for number, descriptions in by_round.items()
    }


def _row(
    row: Round, metrics: Mapping[str, Mapping[str, float | None]], outcomes: Mapping[str, int], reason: str
) -> RoundRow:
    return from_row(
        RoundRow,
        row,
        words=_words(row, outcomes) + (f"; {reason}" if reason else ""),
        why=reason,
        took_s=None if row.committed_s is None else row.committed_s - row.opened_s,
        metrics=metrics,
        outcomes=outcomes,
    )


def _words(row: Round, outcomes: Mapping[str, int]) -> str:
    match row.state:
        case "open" if row.stage:
            return f"secure aggregation, after stage {row.stage}"
        case "open":
            return (
                f"{outcomes.get('landed', 0)} of {counted(row.cohort, 'site')} answered"
                + f", {row.quorum} needed" * bool(row.quorum)
            )
        case "abandoned":
            return f"trying again: {row.because or 'too few sites'}"
        case "closed":
            return f"{row.survivors} of {counted(row.cohort, 'site')}, aggregating"
        case _:
            return f"{row.survivors} of {counted(row.cohort, 'site')}"


def _span(reply: RoundReply, now_s: float) -> Span:
    is_open = reply.outcome == "asked"
    asked_s = min(reply.at_s, now_s)  # the request may have been stored since ``now_s``
    return from_row(
        Span,
        reply,
        from_s=asked_s if is_open else reply.at_s - (reply.waited_s or 0.0),
        to_s=None if is_open else reply.at_s,
        report=json.loads(reply.report) if reply.report else {},
    )
