"""Suspends a run that can only wait for its sites, so that it needs neither a process nor a scheduler slot.

The server process suspends the run itself, at a point where no reply is outstanding: it journals ``RunSuspended`` and
exits. The scheduler watches the sites' status reports, and resumes the run from its journal like any other
(``server.scheduler.suspended_runs``). The event carries the wait's timeouts, so that they continue after the resume.

Only a process that the scheduler has started may do this. Any other, such as a simulation, waits in place.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import ClassVar

from fl.causes import Reason
from fl.journal import events
from fl.journal.event_log import Journal
from fl.journal.state import RunState
from fl.protocol import pod_room
from fl.protocol.approval import is_pending
from fl.system.files import write_atomic
from fl.system.text import format_utc

log = logging.getLogger(__name__)

MARKER = "scheduled"
"""The file in a journal's directory by which the scheduler permits the next process to suspend the run."""
MIN_SUSPENSION_S = 15.0
"""A shorter wait is not worth a restart."""
GRACE_S = 10.0
"""The least time that a resumed run has to ask its sites, even if its timeout passed while it waited for a slot."""


class SuspendedError(Exception):
    """Unwinds the server process after ``RunSuspended`` was journaled. It is not a failure."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Wait:
    sites: Collection[str]
    """The sites that can end the wait."""
    needed: int = 1
    """How many of them must be available."""
    left_s: float | None
    """The seconds after which the run stops waiting; ``None`` for no limit."""
    is_counted: bool = True
    """Whether ``left_s`` is the rest of ``round.owner_wait_s``, which also limits later waits."""
    num_online: int | None = None
    """The number of online sites, if a further site may end the wait too."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ApprovalWait(_Wait):
    """A wait for the decisions of the sites' owners."""

    name: ClassVar[str] = "approval"
    refusals: Mapping[str, Reason] = dataclasses.field(default_factory=dict)
    """The refusals of pending sites that the journal does not have."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class WindowWait(_Wait):
    """A wait for the sites' training windows."""

    name: ClassVar[str] = "training_window"
    until_s: float
    """The Unix time at which the wait is expected to end."""
    overlap_s: float = 0.0
    """For how long the windows must overlap."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SitesWait(_Wait):
    """A wait for sites that are offline or lack room in their clusters."""

    name: ClassVar[str] = "sites"
    absences: Mapping[str, Reason] = dataclasses.field(default_factory=dict)
    """Why each of the sites is absent."""


SuspendableWait = ApprovalWait | WindowWait | SitesWait


def permit(directory: Path) -> None:
    """Permit the next process that opens a journal to suspend its run.

    Raises:
        StorageError: If the disk is full.
    """
    write_atomic(directory / MARKER, b"", sync=False)


def waiting_for(state: RunState) -> str | None:
    """Return what a suspended run waits for, as ``fl.report.condition`` names it; ``None`` if it is not suspended."""
    cause = state.suspended.cause if state.suspended else None
    return "hours" if cause == "training_window" else cause


def describe(event: events.RunSuspended) -> str:
    """Describe a suspension as of its start."""
    if event.cause == "approval":
        pending = [site for site, cause in event.causes.items() if is_pending(cause)]
        return f"waiting for approval by {pending[0] if len(pending) == 1 else f'{len(pending)} sites'}"
    if event.cause == "sites":
        if event.reasons:
            return (
                f"waiting for more sites: {pod_room.describe({site: event.reason_of(site) for site in event.reasons})}"
            )
        return "waiting for more sites to come online"
    return f"waiting for the sites' training windows, until {format_utc(event.until_s)}"


class Suspender:
    """Suspends one run, if the scheduler has permitted that. The permission is used up."""

    def __init__(self, journal: Journal) -> None:
        self._journal, marker = journal, journal.directory / MARKER
        self.is_enabled = marker.exists()
        if self.is_enabled:
            marker.unlink()

    def remaining_s(self, deadline_s: float, full_s: float) -> float:
        """Return the length of a timeout of ``full_s`` that ends at a suspension's ``deadline_s``, if that is set."""
        return min(full_s, max(GRACE_S, deadline_s - self._journal.clock.unix_time())) if deadline_s else full_s

    def suspend(self, wait: SuspendableWait, *, start_left_s: float | None = None) -> None:
        """Suspend the run, unless that is not permitted or the wait is short.

        Args:
            wait: What the run waits for.
            start_left_s: The rest of the wait for approvals before the first round, if there was one.

        Raises:
            SuspendedError: If the run was suspended.
        """
        now_s = self._journal.clock.unix_time()
        if not self.is_enabled or _is_short(wait, now_s):
            return
        reasons, opens_s = self._obstacles(wait, now_s)
        last = self._journal.state.last_suspension
        # The journal stores 0 for a time that does not apply, and -1 for such a count.
        resume_by_s = 0.0 if wait.left_s is None else round(now_s + wait.left_s, 3)
        earlier_timeout_s = last.timeout_s if last else 0.0
        self._journal.append(
            events.RunSuspended(
                cause=wait.name,
                reasons={site: reason.text for site, reason in reasons.items()},
                causes={site: reason.cause for site, reason in reasons.items() if reason.cause},
                studies={site: reason.study for site, reason in reasons.items() if reason.study},
                opens_s=opens_s,
                needed=min(wait.needed, len(reasons)),
                overlap_s=wait.overlap_s if isinstance(wait, WindowWait) else 0.0,
                online=-1 if wait.num_online is None else wait.num_online,
                since_s=last.since_s if last and last.cause == wait.name else round(now_s, 3),
                until_s=round(wait.until_s, 3) if isinstance(wait, WindowWait) else 0.0,
                resume_by_s=resume_by_s,
                timeout_s=resume_by_s if wait.is_counted and resume_by_s else earlier_timeout_s,
                start_timeout_s=0.0 if start_left_s is None else round(now_s + start_left_s, 3),
                repeats=last.repeats + 1 if last else 0,
            )
        )
        log.info("the run releases its slot while it waits, and resumes automatically")
        raise SuspendedError

    def _obstacles(self, wait: SuspendableWait, now_s: float) -> tuple[dict[str, Reason], dict[str, float]]:
        """Return why each site of a wait is unavailable, and when those outside their training window accept work."""
        sites = sorted(wait.sites)
        if isinstance(wait, SitesWait):
            return {site: wait.absences.get(site, Reason("")) for site in sites}, {}
        refusals = wait.refusals if isinstance(wait, ApprovalWait) else {}
        reasons = {site: refusals.get(site, Reason("")) for site in sites}
        opens_s = {}
        for site in sites:
            postponed = self._journal.state.waits.get(site)
            if postponed and is_pending(postponed.cause):
                reasons[site] = postponed.refusal
            elif postponed and postponed.until_s > now_s:
                reasons[site] = postponed.refusal
                opens_s[site] = postponed.until_s
        return reasons, opens_s


def _is_short(wait: SuspendableWait, now_s: float) -> bool:
    if isinstance(wait, WindowWait) and wait.until_s - now_s < MIN_SUSPENSION_S:
        return True
    return wait.left_s is not None and wait.left_s < MIN_SUSPENSION_S
