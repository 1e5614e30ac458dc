"""Suspends a run that can only wait for its sites, so that it needs neither a process nor a scheduler slot.

The server process suspends the run itself, at a point where no reply is outstanding: it journals ``RunSuspended`` and
exits. The scheduler watches the sites' status reports, and resumes the run from its journal like any other
(``server.scheduler.suspended_runs``). The event carries the wait's timeouts, so that they continue after the resume.

Only a process that the scheduler has started may do this. Any other, such as a simulation, waits in place.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
from pathlib import Path

from fl.journal import events
from fl.journal.event_log import Journal
from fl.journal.state import RunState
from fl.protocol import _room
from fl.protocol.approval import is_pending
from fl.system._formatting import format_utc
from fl.system.files import write_atomic

log = logging.getLogger(__name__)

MARKER = "scheduled"
"""The file in a journal's directory by which the scheduler permits the next process to suspend the run."""
MIN_SUSPENSION_S = 15.0
"""A shorter wait is not worth a restart."""
GRACE_S = 10.0
"""The least time that a resumed run has to ask its sites, even if its timeout passed while it waited for a slot."""


class SuspendedError(Exception):
    """Unwinds the server process after ``RunSuspended`` was journaled. It is not a failure."""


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
        pending = [site for site, reason in event.reasons.items() if is_pending(reason)]
        return f"waiting for approval by {pending[0] if len(pending) == 1 else f'{len(pending)} sites'}"
    if event.cause == "sites":
        if event.reasons:
            return f"waiting for more sites: {_room.describe(event.reasons)}"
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

    def suspend(
        self,
        cause: str,
        sites: Iterable[str],
        *,
        needed: int = 1,
        until_s: float = 0.0,
        left_s: float = 0.0,
        is_counted: bool = True,
        start_left_s: float | None = None,
        overlap_s: float = 0.0,
        online: int = -1,
        refusals: Mapping[str, str] | None = None,
    ) -> None:
        """Suspend the run, unless that is not permitted or the wait is short. See ``RunSuspended`` for the arguments.

        Args:
            cause: What the run waits for.
            sites: The sites that can end the wait.
            needed: How many of them must be available.
            until_s: The expected end of the wait; 0 if unknown.
            left_s: The seconds after which the run stops waiting; 0 for no limit.
            is_counted: Whether ``left_s`` is the rest of ``round.owner_wait_s``, which also limits later waits.
            start_left_s: The rest of the wait for approvals before the first round, if there was one.
            overlap_s: For how long the sites' training windows must overlap.
            online: The number of online sites, if a further site may end the wait too; otherwise -1.
            refusals: The reasons of pending or absent sites that the journal does not have.

        Raises:
            SuspendedError: If the run was suspended.
        """
        now_s, state = self._journal.clock.unix_time(), self._journal.state
        if not self.is_enabled or min(until_s - now_s if until_s else math.inf, left_s or math.inf) < MIN_SUSPENSION_S:
            return
        reasons, opens_s = {site: (refusals or {}).get(site, "") for site in sorted(sites)}, dict[str, float]()
        for site in reasons.keys() & state.waits.keys() if cause != "sites" else ():
            wait = state.waits[site]
            if is_pending(wait.reason):
                reasons[site] = wait.reason
            elif wait.until_s > now_s:
                reasons[site], opens_s[site] = wait.reason, wait.until_s
        last, resume_by_s = state.last_suspension, round(now_s + left_s, 3) if left_s else 0.0
        self._journal.append(
            events.RunSuspended(
                cause=cause,
                reasons=reasons,
                opens_s=dict(sorted(opens_s.items())),
                needed=min(needed, len(reasons)),
                overlap_s=overlap_s,
                online=online,
                since_s=last.since_s if last and last.cause == cause else round(now_s, 3),
                until_s=round(until_s, 3),
                resume_by_s=resume_by_s,
                timeout_s=resume_by_s if is_counted and left_s else last.timeout_s if last else 0.0,
                start_timeout_s=0.0 if start_left_s is None else round(now_s + start_left_s, 3),
                repeats=last.repeats + 1 if last else 0,
            )
        )
        log.info("the run releases its slot while it waits, and resumes automatically")
        raise SuspendedError
