"""The health summary and the list of current problems, shared by ``fl server status``, the dashboard and notifications.

A problem groups its repetitions, and has a start time, a count, a cause and a suggested command. It is listed until
it is resolved; problems cannot be acknowledged.
"""

from __future__ import annotations

import dataclasses
import os
import re
from collections import Counter as Count
from collections.abc import Collection, Iterator, Mapping, Sequence

from sqlalchemy import exists, func, select
from sqlalchemy.orm import Session, aliased

from fl.report.condition import headline
from fl.report.formatting import count, plural
from fl.system.text import join_names
from server import hangs
from server.home import Home
from server.registry.roster import SIGN_COMMAND, Rosters, describe_unsigned
from server.scheduler.states import ACTIVE
from server.store import Store
from server.store.tables import Run
from server.views import expiring
from server.views.advice import action_of, advise
from server.views.disk import disk_space
from server.views.model import releases, serving_status
from server.views.page import Visible, restrict
from server.views.run.queue import Queued, queue
from server.views.run.runs import RunRow, counts, run_row
from server.views.run.waits import ACTIVE_OR_SUSPENDED, waits
from server.views.site import fleet, problem_groups
from server.views.site.condition import CRASH_LOOP, NEEDS_UPGRADE, Level, clock

MAX_LISTED = 100
"""Maximum number of sites, of runs and of problems of releases that are listed."""

_MAX_NAMED = 3
"""Number of sites that a grouped problem names."""

FAILED_RUN_LISTED_S = 7 * 86_400.0
"""How long a failed run is listed, unless a later run with the same title has completed; and a halted
release, unless there is a newer one."""

COMPLETED_RUN_LISTED_S = 86_400.0
"""How long a run that completed with a warning is listed, unless a later run with the same title has completed."""

RUN_PROBLEMS = {
    "failed": "run_failed",
    "interrupted": "run_interrupted",
    "waiting_for_sites": "run_waits",
    "waiting_for_approval": "run_waits",
    "waiting_for_hours": "run_waits",
    "waiting_for_space": "run_waits",
    "retrying": "run_delayed",
    "running_slowly": "run_delayed",
    "running_without_sites": "run_without_sites",
    "completed_without_sites": "run_without_sites",
    "completed_with_warnings": "run_warning",
}
"""The kind of problem for each run condition that is listed as one."""

CENTRE_PHRASES = {
    "gateway_down": "the gateway is down",
    "disk_low": "the centre's disk space is low",
    "process_hung": "a process of the centre has hung",
    "roster_unsigned": "the roster needs to be signed",
    "expiring": "a credential needs renewal",
    "backup_overdue": "a backup is overdue",
    "backup_failed": "the scheduled backups need attention",
}

_WAITS_CAUSED_BY = {"gateway_down": "waiting_for_sites", "disk_low": "waiting_for_space"}

SEVERITY_ORDER: tuple[Level, ...] = ("bad", "warn", "idle", "good")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A current problem of a site, a run, a released model or the centre."""

    kind: str
    """A site's condition, such as ``away``, ``failing`` or ``expired``; ``run_failed``, ``run_interrupted``,
    ``run_waits``, ``run_delayed``, ``run_without_sites`` or ``run_warning``; ``release_halted``, ``release_failed``,
    ``release_withdrawn``, ``release_stranded``, ``release_behind``, ``release_waits``, ``release_warning`` or
    ``release_drift``; ``expiring``, ``backup_overdue``, ``backup_failed``, ``process_hung``, ``disk_low``,
    ``roster_unsigned`` or ``gateway_down``."""
    level: Level
    """``bad`` needs action, ``warn`` should be checked, ``idle`` is informational."""
    subject: str
    """A site, a run, an alias (``PROJECT/ALIAS`` outside the default project), a volume, a credential, ``backup``,
    ``roster``, or one of the centre's processes."""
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
    sites: int = 0
    """In ``Status.grouped``, the number of sites that this row stands for; 0 if it is about its subject alone."""

    @property
    def is_of_run(self) -> bool:
        """Whether its subject is a run."""
        return self.kind.startswith("run_")

    @property
    def is_of_release(self) -> bool:
        """Whether its subject is a released model."""
        return self.kind.startswith("release_")

    @property
    def is_of_centre(self) -> bool:
        """Whether its subject is a part of the centre."""
        return self.kind in CENTRE_PHRASES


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
    """Number of queued runs."""
    queue: tuple[Queued, ...] = ()
    """The first queued runs in start order, each with its reason."""
    with_any_code: tuple[str, ...] = ()
    """The active sites whose policy allows any code. They do not affect the level; empty for ``fl up``."""
    grouped: tuple[Problem, ...] = ()
    """All problems, worst first, with one row for the sites that share a cause."""

    @property
    def level(self) -> Level:
        """The level of ``sentence``."""
        return next((problem.level for problem in self.troubles if _is_in_sentence(problem)), "good")


def list_problems(store: Store, now_s: float) -> list[Problem]:
    """Return the current problems, worst first; at most ``MAX_LISTED`` sites and as many runs.

    Raises:
        StorageError: If the store cannot be read.
    """
    with store.read() as session:
        return list(status(session, now_s).troubles)


def current_runs(session: Session, now_s: float, *, visible: Visible = None, most: int = MAX_LISTED) -> list[RunRow]:
    """Return the runs that are active or suspended, and those that ended recently with a problem, newest first.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        visible: Projects whose runs may be seen.
        most: Maximum number of unfinished, of failed and of completed runs.
    """
    query = restrict(select(Run).where(ACTIVE_OR_SUSPENDED), visible).order_by(Run.state == "queued", Run.number.desc())
    unfinished = session.scalars(query.limit(most)).all()
    waiting = waits(session, now_s, unfinished)
    ended = (*_failed(session, now_s, visible, most), *_last_completed(session, now_s, visible, most))
    rows = [run_row(run, now_s, waiting.get(run.number)) for run in unfinished]
    rows += [row for run in ended if (row := run_row(run, now_s)).condition in RUN_PROBLEMS]
    return sorted(rows, key=lambda row: -row.number)


def status(
    session: Session,
    now_s: float,
    *,
    visible: Visible = None,
    most: int = MAX_LISTED,
    weights: Mapping[str, float] | None = None,
    home: Home | None = None,
    token_owners: Collection[str] | None = (),
) -> Status:
    """Return the overall health.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        visible: Projects whose runs and releases may be seen.
        most: Maximum number of sites, and of runs, to list.
        weights: Each project's fair-share weight, which decides the order of the queue.
        home: The centre's state directory, if its disk space, credentials and the sites' policies are to be checked.
        token_owners: The users whose expiring access tokens may be seen; ``None`` for all.
    """
    conditions, levels = fleet.count_unhealthy(session, now_s)
    rows = fleet.worst(session, now_s, most=most, visible=visible)
    runs = current_runs(session, now_s, visible=visible, most=most)
    active, queued = (
        tuple(run for run in runs if run.state in ACTIVE),
        counts(session, visible=visible).get("queued", 0),
    )
    of_runs = [_of_run(run) for run in runs if run.condition in RUN_PROBLEMS]
    of_releases = sorted(_of_releases(session, now_s, visible), key=_severity_key)[:most]
    of_centre = list(_of_centre(session, now_s, home))
    expiries = expiring.current(session, now_s, home, token_owners=token_owners) if home else []
    of_expiries = [_of_expiry(expiry, now_s) for expiry in expiries]
    found = sorted([*of_centre, *of_expiries, *map(_of_site, rows), *of_runs, *of_releases], key=_severity_key)
    # A run that waits because of the centre has no row of its own; the lists of runs show its wait.
    explained = {_WAITS_CAUSED_BY.get(problem.kind) for problem in of_centre if problem.level == "bad"}
    others = [*of_centre, *(_of_run(run) for run in runs if run.condition in RUN_PROBLEMS.keys() - explained)]
    others += [*of_releases, *of_expiries]
    kinds = Count[str]()  # counts all sites, not only the listed ones
    for condition, number in conditions.items():
        kinds[problem_groups.kind_of(condition)] += number
    grouped = sorted([*_grouped(session, now_s, rows, kinds, visible), *others], key=_severity_key)
    for row in rows:
        if row.label in _LABELLED:
            kinds.update({row.condition: -1, row.label: 1})
    total = sum(levels.values())
    is_deployed = home is not None and str(home.root) == os.path.abspath(home.path)  # not part of fl up
    return Status(
        sentence=_sentence(now_s, grouped, kinds, total, [run.name for run in active], queued),
        troubles=tuple(found),
        more=levels.get("bad", 0) + levels.get("warn", 0) - len(rows),
        sites=total,
        levels=levels,
        runs=active,
        queued=queued,
        queue=queue(session, now_s, visible=visible, weights=weights, limit=most) if queued else (),
        with_any_code=fleet.with_any_code(session, now_s) if is_deployed else (),
        grouped=tuple(grouped),
    )


def _severity_key(problem: Problem) -> tuple[int, bool, int, float]:
    return SEVERITY_ORDER.index(problem.level), not problem.is_of_centre, -problem.count, problem.since_s or 0.0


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


def _grouped(
    session: Session, now_s: float, rows: Sequence[fleet.SiteRow], kinds: Mapping[str, int], visible: Visible
) -> Iterator[Problem]:
    """Yield the sites' problems, with one row for each outage and for each other group."""
    groups = problem_groups.outages(session, now_s) if kinds.get("away") else []
    in_outage = {site for group in groups for site in group.sites}
    rest = [row for row in rows if row.id not in in_outage]
    if in_outage and len(in_outage) + len(rest) < sum(kinds.values()):  # an outage has filled the list
        rest = problem_groups.others(session, now_s, in_outage, most=MAX_LISTED, visible=visible)
    groups += problem_groups.alike(rest, Count(kinds) - Count(away=len(in_outage)))
    yield from (_of_group(group, now_s) for group in groups)
    in_group = {site for group in groups for site in group.sites}
    yield from (_of_site(row) for row in rest if row.id not in in_group)


def _of_group(group: problem_groups.Group, now_s: float) -> Problem:
    shown, unnamed = ", ".join(group.sites[:_MAX_NAMED]), group.size - len(group.sites[:_MAX_NAMED])
    names = f"{shown} and {count(unnamed)} more" if shown and unnamed else shown
    level: Level = "bad" if group.kind in ("away", "failing", "expired") else "warn"
    label = group.example.label if group.example else ""
    phrase = SITE_PHRASES[label if label in _LABELLED else group.kind][group.size > 1]
    cause = phrase + f": {names}" * bool(names)
    command: str = advise("fl server site list", "open")
    if group.since_s is not None:
        cause = f"went offline at {clock(group.since_s, now_s)}: {names}"
        command = "check the gateway, and the network that these sites share"
    elif group.example:
        example = _of_site(group.example)
        level, cause = example.level, f"{cause}; {example.subject}: {example.cause}"
        command = example.command
        if not action_of(command):
            command = re.sub(rf"(fl server site \w+) {re.escape(example.subject)}\b", r"\1 ID", command)
    return Problem(
        kind=group.kind,
        level=level,
        subject=plural(group.size, "site"),
        since_s=group.since_s,
        count=group.size,
        cause=cause,
        command=command,
        sites=group.size,
    )


def _of_centre(session: Session, now_s: float, home: Home | None) -> Iterator[Problem]:
    if (since_s := fleet.gateway_down_since(session, now_s)) is not None:
        yield Problem(
            kind="gateway_down",
            level="bad",
            subject="gateway",
            since_s=since_s,
            count=1,
            cause=f"down since {clock(since_s, now_s)}, so no site can connect",
            command="check the log of fl server up",
        )
    for hang in hangs.recent(home, now_s) if home else ():
        times = "" if hang.count == 1 or not hang.is_replaced else f" {plural(hang.count, 'time')}, last"
        command = "check the log of fl server up" if hang.is_replaced else "restart fl server up, if you have not since"
        yield Problem(
            kind="process_hung",
            level="bad" if hang.count >= CRASH_LOOP else "warn",
            subject=hang.process,
            since_s=hang.since_s,
            count=hang.count,
            cause=f"hung{times} at {clock(hang.at_s, now_s)}: it {hang.reason}",
            command=command,
        )
    for volume in disk_space(session, home) if home else ():
        if volume.level != "good":
            yield Problem(
                kind="disk_low",
                level=volume.level,
                subject=volume.name,
                since_s=None,
                count=1,
                cause=volume.words,
                command=volume.advice,
            )
    if home:
        yield from _of_roster(Rosters(home.secagg))


def _of_roster(rosters: Rosters) -> Iterator[Problem]:
    causes = []
    if unsigned := rosters.unsigned():
        causes.append(f"{describe_unsigned(unsigned)}, which masked runs need")
    if unrevoked := rosters.unrevoked():
        causes.append(f"the signed roster still has the revoked keys of {join_names(sorted(unrevoked), _MAX_NAMED)}")
    if causes:
        yield Problem(
            kind="roster_unsigned",
            level="warn",
            subject="roster",
            since_s=None,
            count=1,
            cause="; ".join(causes),
            command=SIGN_COMMAND,
        )


def _of_expiry(expiry: expiring.Expiry, now_s: float) -> Problem:
    return Problem(
        kind=expiry.kind,
        level="bad" if expiry.is_critical and expiry.ends_s <= now_s else "warn",
        subject=expiry.subject,
        since_s=expiry.due_s,
        count=1,
        cause=expiry.cause,
        command=expiry.command,
    )


def _of_releases(session: Session, now_s: float, visible: Visible) -> Iterator[Problem]:
    for serving in releases.serving(session, now_s, visible=visible):
        for problem in serving_status.problems(serving, now_s):
            if problem.kind != "release_halted" or problem.since_s > now_s - FAILED_RUN_LISTED_S:
                subject = serving_status.name_of(serving.project, serving.alias)
                yield Problem(subject=subject, **dataclasses.asdict(problem))


def _failed(session: Session, now_s: float, visible: Visible, limit: int) -> Sequence[Run]:
    later_run = aliased(Run)
    is_superseded = exists().where(
        later_run.title == Run.title,
        later_run.project == Run.project,
        later_run.number > Run.number,
        later_run.state == "completed",
    )
    failed = select(Run).where(Run.state == "failed", Run.changed_s > now_s - FAILED_RUN_LISTED_S, ~is_superseded)
    return session.scalars(restrict(failed, visible).order_by(Run.number.desc()).limit(limit)).all()


def _last_completed(session: Session, now_s: float, visible: Visible, limit: int) -> Sequence[Run]:
    """Return the recently completed runs, but only the newest of each title in a project."""
    recent = (Run.state == "completed", Run.changed_s > now_s - COMPLETED_RUN_LISTED_S)
    newest = restrict(select(func.max(Run.number)).where(*recent).group_by(Run.project, Run.title), visible)
    return session.scalars(select(Run).where(Run.number.in_(newest)).order_by(Run.number.desc()).limit(limit)).all()


def _of_run(row: RunRow) -> Problem:
    cause, since_s, until_s = headline(row.label, row.words), row.changed_s, None
    if (wait := row.waits) and wait.is_held_up:
        cause = f"is {wait.words}" if wait.is_for_approval else wait.words
        cause += (
            f"; {wait.stage}{', ' * bool(wait.stage)}{wait.answered} of {wait.asked} answered" if wait.asked else ""
        )
        since_s, until_s = wait.since_s, wait.until_s
    elif wait and wait.delay and row.condition == wait.delay.condition:
        cause = f"is {row.label}: {wait.delay.words}; {wait.words}"
        since_s = wait.delay.since_s
    return Problem(
        kind=RUN_PROBLEMS[row.condition],
        level=row.level,
        subject=row.name,
        since_s=since_s,
        count=1,
        cause=cause,
        command=row.advice,
        until_s=until_s,
    )


SITE_PHRASES = {
    "away": ("is offline", "are offline"),
    "failing": ("is failing", "are failing"),
    "duplicate": ("runs on two machines", "run on two machines"),
    "disk full": ("has a full disk", "have a full disk"),
    NEEDS_UPGRADE: ("needs an upgrade", "need an upgrade"),
    "expired": ("has an expired certificate", "have an expired certificate"),
    "refusing": ("refuses work", "refuse work"),
    "waiting": ("cannot work yet", "cannot work yet"),
    "approve": ("is pending approval", "are pending approval"),
    "quarantined": ("is in quarantine", "are in quarantine"),
    "invited": ("has an expired join token", "have an expired join token"),
    "noted": ("has a warning", "have warnings"),
}
"""Singular and plural phrase for each kind of site problem, worst first."""
_LABELLED = ("duplicate", "disk full", NEEDS_UPGRADE)
"""Labels that have a phrase of their own."""


def _is_in_sentence(problem: Problem) -> bool:
    """Return whether a problem makes the federation unhealthy. A run that waits for training windows does not."""
    return not (problem.is_of_run and problem.level == "idle")


def _sentence(
    now_s: float, found: Sequence[Problem], kinds: Mapping[str, int], sites: int, active: Sequence[str], queued: int
) -> str:
    """Summarise the problems in one sentence: sites by kind of problem, then runs and models by name."""
    found = list(filter(_is_in_sentence, found))
    if not found:
        runs = (
            f", {plural(number, noun)}"
            for number, noun in ((len(active), "active run"), (queued, "queued run"))
            if number
        )
        return f"Healthy: {plural(sites, 'site')}{''.join(runs)}."
    parts: list[str] = []
    for kind, (one, many) in SITE_PHRASES.items():
        if not (number := kinds.get(kind)):
            continue
        noun = "" if parts else " site" if number == 1 else " sites"
        starts = [problem.since_s or 0.0 for problem in found if problem.kind == kind] or [0.0]
        began_together = kind in ("away", "failing") and 0 < min(starts) >= max(starts) - problem_groups.TOGETHER_S
        since = f" since {clock(min(starts), now_s)}" if began_together else ""
        parts.append(f"{count(number)}{noun} {one if number == 1 else many}{since}")
    for problem in [item for item in found if item.is_of_run][:3]:
        phrase = re.split("[:;] ", problem.cause)[0]
        if problem.kind == "run_without_sites" and problem.subject in active:
            phrase = f"is {phrase}"
        parts.append(f"run {problem.subject} {phrase}")
    if (more := sum(item.is_of_run for item in found) - 3) > 0:
        parts.append(f"{plural(more, 'more run needs', 'more runs need')} attention")
    of_releases = [problem for problem in found if problem.is_of_release]
    parts += [f"model {problem.subject} {problem.cause.partition(': ')[0]}" for problem in of_releases[:2]]
    if (more := len(of_releases) - 2) > 0:
        parts.append(f"{plural(more, 'more problem')} with released models")
    of_centre = [phrase for kind, phrase in CENTRE_PHRASES.items() if any(item.kind == kind for item in found)]
    text = ", ".join([*of_centre, *parts])
    return f"{text[0].upper()}{text[1:]}."
