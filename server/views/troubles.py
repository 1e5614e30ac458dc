"""What is wrong, worst first: the one list that ``fl status``, the dashboard and notifications show.

A trouble is one thing that somebody has to know, folded over its repetitions: since when it is so, how often it
happened, why, and what to type where it helps. It is here until it is over, not until somebody has looked.
"""

from __future__ import annotations

import dataclasses
import re
from collections import Counter as Count
from collections.abc import Iterator, Mapping, Sequence

from sqlalchemy import exists, select
from sqlalchemy.orm import Session, aliased

from server.scheduler.states import ACTIVE
from server.store import Store
from server.store.tables import Run
from server.views import fleet
from server.views.condition import Level, clock
from server.views.page import Visible, restrict
from server.views.runs import RunRow, counts, run_row
from server.views.waits import Waits, waits

MOST = 100
"""Sites, and runs, that are named."""

FAILED_S = 7 * 86_400.0
"""How long a run that failed is trouble, unless one of its name was completed since."""


GRAVITY: tuple[Level, ...] = ("bad", "warn", "idle", "good")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Trouble:
    """Something that is wrong."""

    kind: str
    """A site's condition, such as ``away``, ``failing`` or ``expired``; or ``run_failed``, ``run_interrupted`` or
    ``run_waits``."""
    level: Level
    """``bad`` needs somebody, ``warn`` should be looked at, ``idle`` is only to be known."""
    subject: str
    """Which site or run."""
    since_s: float | None
    """Seconds since 1970."""
    count: int
    """How often it happened since then."""
    cause: str
    """In words, with the times."""
    command: str
    """What to type, and where if that is not here; empty where there is nothing to do."""
    until_s: float | None = None
    """When it is over by itself, or given up."""

    @property
    def is_of_run(self) -> bool:
        """Whether its subject is a run."""
        return self.kind.startswith("run_")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """How everything is, on one screen."""

    sentence: str
    troubles: tuple[Trouble, ...]
    """Worst first."""
    more: int
    """Sites with trouble that are not among them."""
    sites: int
    levels: dict[str, int]
    """How many sites there are of each level."""
    runs: tuple[RunRow, ...]
    """Those under way, the newest first."""
    queued: int


def troubles(store: Store, now_s: float) -> list[Trouble]:
    """What is wrong, worst first; at most ``MOST`` sites and as many runs.

    Raises:
        StorageError: If the store cannot be read.
    """
    with store.read() as session:
        return list(status(session, now_s).troubles)


def status(session: Session, now_s: float, *, visible: Visible = None, most: int = MOST) -> Status:
    """How everything is.

    Args:
        session: A transaction that reads.
        now_s: Seconds since 1970.
        visible: Projects whose runs may be seen.
        most: Sites, and runs, that are named.
    """
    conditions, levels = fleet.needy(session, now_s)
    rows = fleet.worst(session, now_s, most=most, visible=visible)
    active = restrict(select(Run).where(Run.state.in_(sorted(ACTIVE))), visible).order_by(Run.number.desc())
    running = session.scalars(active.limit(most)).all()
    waiting = waits(session, now_s, running)
    of_runs = [*_failed(session, now_s, visible, most), *_held_up(now_s, running, waiting)]
    found = sorted([*map(_of_site, rows), *of_runs], key=_gravity)
    total = sum(levels.values())
    return Status(
        sentence=_sentence(now_s, found, conditions, total, len(running)),
        troubles=tuple(found),
        more=levels.get("bad", 0) + levels.get("warn", 0) - len(rows),
        sites=total,
        levels=levels,
        runs=tuple(run_row(run, now_s, waiting.get(run.number)) for run in running),
        queued=counts(session, visible=visible).get("queued", 0),
    )


def _gravity(one: Trouble) -> tuple[int, int, float]:
    return GRAVITY.index(one.level), -one.count, one.since_s or 0.0


def _of_site(row: fleet.SiteRow) -> Trouble:
    is_well = row.condition in ("ready", "training")
    return Trouble(
        kind="noted" if is_well else row.condition,
        level=row.level,
        subject=row.id,
        since_s=row.since_s,
        count=row.count,
        cause="; ".join(row.notes if is_well else (row.words, *row.notes)),
        command=row.advice,
    )


def _failed(session: Session, now_s: float, visible: Visible, most: int) -> Iterator[Trouble]:
    later = aliased(Run)
    is_mended = exists().where(
        later.title == Run.title, later.project == Run.project, later.number > Run.number, later.state == "completed"
    )
    failed = select(Run).where(Run.state == "failed", Run.changed_s > now_s - FAILED_S, ~is_mended)
    for run in session.scalars(restrict(failed, visible).order_by(Run.number.desc()).limit(most)):
        row = run_row(run, now_s)
        yield Trouble(
            kind="run_failed",
            level="bad",
            subject=run.name,
            since_s=run.changed_s,
            count=1,
            cause=row.words,
            command=row.advice,
        )


def _held_up(now_s: float, runs: Sequence[Run], waiting: Mapping[int, Waits]) -> Iterator[Trouble]:
    for run in runs:
        found = waiting.get(run.number)
        if found is not None and found.is_held_up:
            yield Trouble(
                kind="run_waits",
                level="idle" if found.is_for_hours else "warn",
                subject=run.name,
                since_s=found.since_s,
                count=1,
                cause=f"{found.words}; {found.answered} of {found.asked} have answered" if found.asked else found.words,
                command=f"fl run show {run.name}",
                until_s=found.until_s,
            )
        elif run.state == "interrupted":
            yield Trouble(
                kind="run_interrupted",
                level="warn",
                subject=run.name,
                since_s=run.changed_s,
                count=1,
                cause=run_row(run, now_s).words,
                command=f"fl run log {run.name}",
            )


SAID = {
    "away": ("is away", "are away"),
    "failing": ("fails", "fail"),
    "expired": ("has an expired certificate", "have an expired certificate"),
    "refusing": ("refuses work", "refuse work"),
    "waiting": ("cannot work yet", "cannot work yet"),
    "approve": ("asks to be let in", "ask to be let in"),
    "quarantined": ("is in quarantine", "are in quarantine"),
    "invited": ("was too late to join", "were too late to join"),
    "noted": ("should be looked at", "should be looked at"),
}
"""What is said of one site of a kind, and of several, worst first."""


def _sentence(now_s: float, found: Sequence[Trouble], conditions: Mapping[str, int], sites: int, running: int) -> str:
    """All of it in one sentence: sites by what is wrong, then runs by name."""
    if not found:
        runs = f", {running} run{'s' if running != 1 else ''} under way" if running else ""
        return f"All is well: {sites} site{'s' if sites != 1 else ''}{runs}."
    kinds = Count[str]()  # of all sites, not only of those that are named
    for condition, number in conditions.items():
        kinds[condition if condition in SAID else "noted"] += number
    parts: list[str] = []
    for kind, (one, several) in SAID.items():
        if not (number := kinds[kind]):
            continue
        noun = "" if parts else " site" if number == 1 else " sites"
        starts = [trouble.since_s for trouble in found if trouble.kind == kind and trouble.since_s]
        since = f" since {clock(min(starts), now_s)}" if starts and kind in ("away", "failing") else ""
        parts.append(f"{number}{noun} {one if number == 1 else several}{since}")
    for trouble in [one for one in found if one.is_of_run][:3]:
        parts.append(f"run {trouble.subject} {re.split('[:;] ', trouble.cause)[0]}")
    if (more := sum(one.is_of_run for one in found) - 3) > 0:
        parts.append(f"{more} more runs need somebody")
    text = ", ".join(parts)
    return f"{text[0].upper()}{text[1:]}."
