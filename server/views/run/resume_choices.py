"""Decides which choices of ``fl run resume`` apply to a run, so that its page offers exactly those."""

from __future__ import annotations

import dataclasses

from sqlalchemy.orm import Session

from fl.causes import Cause
from server.store.tables import Run
from server.views.run.awaited_sites import absent_sites, final_steps_of
from server.views.run.waits import Waits

MAX_SITES = 100


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ResumeChoices:
    """What a user can give up so that a run continues."""

    without: tuple[str, ...] = ()
    """The sites that may keep the final steps from finishing, the offline ones first; at most 100."""
    reset_missing_state: bool = False
    """Whether the run has stopped because sites lack their state."""


def resume_choices(session: Session, now_s: float, run: Run, waits: Waits | None) -> ResumeChoices:
    """Return the choices for a run, given its entry in the result of ``waits``."""
    return ResumeChoices(
        without=tuple(_blocking_sites(session, now_s, run, waits)[:MAX_SITES]),
        reset_missing_state=run.state == "failed" and run.cause == Cause.STATE_MISSING,
    )


def _blocking_sites(session: Session, now_s: float, run: Run, waits: Waits | None) -> list[str]:
    steps = final_steps_of(run)
    if steps is None:
        return []
    if run.state == "queued":
        return [site for site in waits.sites if site in steps.sites] if waits and run.wait else []
    if run.state not in ("paused", "stopped", "failed"):  # its ServerApp holds the journal
        return []
    absent = absent_sites(session, now_s, steps.sites)
    if run.state == "failed" and run.cause == Cause.FINAL_STEP:  # an online site may have failed the step
        return sorted(steps.sites, key=lambda site: site not in absent)
    return sorted(absent)
