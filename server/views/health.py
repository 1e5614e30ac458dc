"""The health summary and the list of current problems, shared by ``fl status``, the dashboard and notifications.

A problem groups its repetitions, and has a start time, a count, a cause and a suggested command. It is listed until
it is resolved; problems cannot be acknowledged.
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
from server.views import fleet, releases, serving_status
from server.views.condition import Level, clock
from server.views.page import Visible, restrict
from server.views.runs import RunRow, counts, run_row
from server.views.waits import Waits, waits

MAX_LISTED = 100
"""Maximum number of sites, of runs and of problems of releases that are listed."""

FAILED_RUN_LISTED_S = 7 * 86_400.0
"""How long a failed run is listed, unless a later run with the same title has completed; and a halted
release, unless there is a newer one."""


SEVERITY_ORDER: tuple[Level, ...] = ("bad", "warn", "idle", "good")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A current problem of a site, a run or a released model."""

    kind: str
    """A site's condition, such as ``away``, ``failing`` or ``expired``; ``run_failed``, ``run_interrupted`` or
    ``run_waits``; or ``release_halted``, ``release_failed``, ``release_withdrawn``, ``release_waits``,
    ``release_warning`` or ``release_drift``."""
    level: Level
    """``bad`` needs action, ``warn`` should be checked, ``idle`` is informational."""
    subject: str
    """The site's id, the run's name, or the alias (``PROJECT/ALIAS`` outside the default project)."""
    since_s: float | None
    """Unix time at which the problem began."""
    count: int
    """Occurrences since then."""
    cause: str
    """A description, including times."""
    command: str
    """The suggested command, and where to run it if not at the centre; empty if no action is needed."""
    until_s: float | None = None
    """When the problem resolves itself or times out."""

    @property
    def is_of_run(self) -> bool:
        """Whether its subject is a run."""
        return self.kind.startswith("run_")

    @property
    def is_of_release(self) -> bool:
        """Whether its subject is a released model."""
        return self.kind.startswith("release_")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The overall health of sites, runs and releases."""

    sentence: str
    troubles: tuple[Problem, ...]
    """Worst first."""
    more: int
    """Number of sites with a problem that are not listed."""
    sites: int
    levels: dict[str, int]
    """Number of sites per level."""
    runs: tuple[RunRow, ...]
    """Active runs, newest first."""
    queued: int


def list_problems(store: Store, now_s: float) -> list[Problem]:
    """Return the current problems, worst first; at most ``MAX_LISTED`` sites and as many runs.

    Raises:
        StorageError: If the store cannot be read.
    """
    with store.read() as session:
        return list(status(session, now_s).troubles)


def status(session: Session, now_s: float, *, visible: Visible = None, most: int = MAX_LISTED) -> Status:
    """Return the overall health.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        visible: Projects whose runs and releases may be seen.
        most: Maximum number of sites, and of runs, to list.
    """
    conditions, levels = fleet.count_unhealthy(session, now_s)
    rows = fleet.worst(session, now_s, most=most, visible=visible)
    active = restrict(select(Run).where(Run.state.in_(sorted(ACTIVE))), visible).order_by(Run.number.desc())
    running = session.scalars(active.limit(most)).all()
    waiting = waits(session, now_s, running)
    of_runs = [*_failed(session, now_s, visible, most), *_blocked_runs(now_s, running, waiting)]
    of_releases = sorted(_of_releases(session, now_s, visible), key=_severity_key)[:most]
    found = sorted([*map(_of_site, rows), *of_runs, *of_releases], key=_severity_key)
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


def _severity_key(problem: Problem) -> tuple[int, int, float]:
    return SEVERITY_ORDER.index(problem.level), -problem.count, problem.since_s or 0.0


def _of_site(row: fleet.SiteRow) -> Problem:
    is_healthy = row.condition in ("ready", "training")
    return Problem(
        kind="noted" if is_healthy else row.condition,
        level=row.level,
        subject=row.id,
        since_s=row.since_s,
        count=row.count,
        cause="; ".join(row.notes if is_healthy else (row.words, *row.notes)),
        command=row.advice,
    )


def _of_releases(session: Session, now_s: float, visible: Visible) -> Iterator[Problem]:
    for serving in releases.serving(session, now_s, visible=visible):
        for problem in serving_status.problems(serving, now_s):
            if problem.kind != "release_halted" or problem.since_s > now_s - FAILED_RUN_LISTED_S:
                subject = serving_status.name_of(serving.project, serving.alias)
                yield Problem(subject=subject, **dataclasses.asdict(problem))


def _failed(session: Session, now_s: float, visible: Visible, limit: int) -> Iterator[Problem]:
    later_run = aliased(Run)
    is_superseded = exists().where(
        later_run.title == Run.title,
        later_run.project == Run.project,
        later_run.number > Run.number,
        later_run.state == "completed",
    )
    failed = select(Run).where(Run.state == "failed", Run.changed_s > now_s - FAILED_RUN_LISTED_S, ~is_superseded)
    for run in session.scalars(restrict(failed, visible).order_by(Run.number.desc()).limit(limit)):
        row = run_row(run, now_s)
        yield Problem(
            kind="run_failed",
            level="bad",
            subject=run.name,
            since_s=run.changed_s,
            count=1,
            cause=row.words,
            command=row.advice,
        )


def _blocked_runs(now_s: float, runs: Sequence[Run], waiting: Mapping[int, Waits]) -> Iterator[Problem]:
    for run in runs:
        found = waiting.get(run.number)
        if found is not None and found.is_held_up:
            cause = f"is {found.words}" if found.is_for_approval else found.words
            yield Problem(
                kind="run_waits",
                level="idle" if found.is_for_hours else "warn",
                subject=run.name,
                since_s=found.since_s,
                count=1,
                cause=f"{cause}; {found.answered} of {found.asked} have answered" if found.asked else cause,
                command=f"fl run show {run.name}",
                until_s=found.until_s,
            )
        elif run.state == "interrupted":
            yield Problem(
                kind="run_interrupted",
                level="warn",
                subject=run.name,
                since_s=run.changed_s,
                count=1,
                cause=run_row(run, now_s).words,
                command=f"fl run log {run.name}",
            )


SITE_PHRASES = {
    "away": ("is offline", "are offline"),
    "failing": ("is failing", "are failing"),
    "expired": ("has an expired certificate", "have an expired certificate"),
    "refusing": ("refuses work", "refuse work"),
    "waiting": ("cannot work yet", "cannot work yet"),
    "approve": ("is pending approval", "are pending approval"),
    "quarantined": ("is in quarantine", "are in quarantine"),
    "invited": ("has an expired join token", "have an expired join token"),
    "noted": ("has a warning", "have warnings"),
}
"""Singular and plural phrase for each kind of site problem, worst first."""


def _sentence(now_s: float, found: Sequence[Problem], conditions: Mapping[str, int], sites: int, running: int) -> str:
    """Summarise the problems in one sentence: sites by kind of problem, then runs and models by name."""
    if not found:
        runs = f", {running} active run{'s' if running != 1 else ''}" if running else ""
        return f"Healthy: {sites} site{'s' if sites != 1 else ''}{runs}."
    kinds = Count[str]()  # counts all sites, not only the listed ones
    for condition, number in conditions.items():
        kinds[condition if condition in SITE_PHRASES else "noted"] += number
    parts: list[str] = []
    for kind, (item, plural) in SITE_PHRASES.items():
        if not (number := kinds[kind]):
            continue
        noun = "" if parts else " site" if number == 1 else " sites"
        starts = [problem.since_s for problem in found if problem.kind == kind and problem.since_s]
        since = f" since {clock(min(starts), now_s)}" if starts and kind in ("away", "failing") else ""
        parts.append(f"{number}{noun} {item if number == 1 else plural}{since}")
    for problem in [item for item in found if item.is_of_run][:3]:
        parts.append(f"run {problem.subject} {re.split('[:;] ', problem.cause)[0]}")
    if (more := sum(item.is_of_run for item in found) - 3) > 0:
        parts.append(f"{more} more runs need attention")
    of_releases = [problem for problem in found if problem.is_of_release]
    parts += [f"model {problem.subject} {problem.cause.partition(': ')[0]}" for problem in of_releases[:2]]
    if (more := len(of_releases) - 2) > 0:
        parts.append(f"{more} more problem{'s' if more != 1 else ''} with released models")
    text = ", ".join(parts)
    return f"{text[0].upper()}{text[1:]}."
