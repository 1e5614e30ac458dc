"""The conditions of a run, with their levels and labels. Shared by reports, simulations and the centre.

A run's *state* is its position in the scheduler's state machine. Its *condition* also says whether it is healthy:
a run in state ``completed`` may have lost a site. ``server.views.run.run_condition`` adds what only the centre has.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Literal

from fl.causes import Cause
from fl.report.formatting import names

if TYPE_CHECKING:
    from fl.report.summary import RunSummary

Level = Literal["good", "idle", "warn", "bad"]

LEVELS: dict[str, Level] = {
    "scheduled": "idle",
    "queued": "idle",
    "starting": "good",
    "running": "good",
    "running_without_sites": "warn",
    "retrying": "warn",
    "running_slowly": "warn",
    "waiting_for_sites": "warn",
    "waiting_for_space": "warn",
    "waiting_for_approval": "warn",
    "waiting_for_hours": "idle",
    "interrupted": "warn",
    "pausing": "idle",
    "paused": "idle",
    "stopping": "idle",
    "stopped": "idle",
    "failed": "bad",
    "completed": "good",
    "completed_without_sites": "warn",
    "completed_with_warnings": "warn",
}
"""Every condition, with its level."""

MAX_LABEL_NAMES = 2
"""Maximum number of sites or metrics that a label names."""

FIRST_STEPS = {
    "refused": "ask the sites' owners to allow the run",
    "app_not_loaded": "install the missing packages at the sites",
    "not_on_roster": "sign the roster with fl server roster sign",
    "no_examples": "add data at the sites",
    "disk_full": "free up disk space at the sites",
    "no_room": "ask the sites' owners for room in their clusters",
    "overdue": "find out why the tasks exceeded round.deadline_max_s",
    "task_crashed": "check the sites' logs and memory",
}
"""What makes a resumed run succeed, by the sites' failure code."""

RUN_FAULTS = frozenset({"task_failed", "status", "not_finite", "no_parameters"})
"""Failure codes that the run's own settings or code can cause."""


@dataclasses.dataclass(frozen=True, slots=True)
class Condition:
    """A run's condition."""

    name: str
    """A key of ``LEVELS``."""
    label: str
    """Short text for a badge, such as ``completed without oslo``."""

    @classmethod
    def named(cls, name: str) -> Condition:
        """Return a condition whose label is its name."""
        return cls(name, name.replace("_", " "))

    @property
    def level(self) -> Level:
        """``bad`` needs action, ``warn`` should be checked, and ``idle`` is informational."""
        return LEVELS.get(self.name, "warn")


def condition_of(state: str, summary: RunSummary | None, waiting_for: str | None = None) -> Condition:
    """Return the condition of a run.

    Args:
        state: The scheduler's state, or the journal's status.
        summary: The findings so far; ``None`` if there are none.
        waiting_for: What blocks the run, if anything: ``hours``, ``approval``, ``sites`` or ``space``.

    Example:
        >>> from fl.report.summary import RunSummary
        >>> condition_of("completed", RunSummary(missing_sites=("oslo",))).label
        'completed without oslo'
    """
    if waiting_for:
        return Condition.named(f"waiting_for_{waiting_for}")
    condition = _of_sites_and_metrics(state, summary)
    if not (summary and summary.lacking and state == "completed"):
        return condition
    lacks = f"lacks {' and '.join(summary.lacking[:MAX_LABEL_NAMES])}"
    if condition.name == "completed":
        return Condition("completed_with_warnings", f"completed but {lacks}")
    return Condition(condition.name, f"{condition.label}, and {lacks}")


def _of_sites_and_metrics(state: str, summary: RunSummary | None) -> Condition:
    if summary and summary.missing_sites and state in ("running", "completed"):
        return Condition(f"{state}_without_sites", f"{state} without {names(summary.missing_sites, MAX_LABEL_NAMES)}")
    if summary and state == "completed" and (invalid := sorted({*summary.not_finite, *summary.invalid})):
        return Condition("completed_with_warnings", f"completed with invalid {names(invalid, MAX_LABEL_NAMES)}")
    if summary and state == "completed" and summary.not_evaluated:
        sites = sorted(site for group in summary.not_evaluated for site in group.sites)
        return Condition("completed_with_warnings", f"completed but not evaluated at {names(sites, MAX_LABEL_NAMES)}")
    return Condition.named("starting" if state == "created" else state)


def headline(label: str, words: str) -> str:
    """Join a run's label and status text, for a place that has no badge. The label is not repeated.

    Example:
        >>> headline("completed without oslo", "4 of 4 rounds"), headline("failed", "failed after 1 of 4 rounds")
        ('completed without oslo: 4 of 4 rounds', 'failed after 1 of 4 rounds')
    """
    return words if words.startswith(label) else f"{label}: {words}"


@dataclasses.dataclass(frozen=True, slots=True)
class Remedy:
    """What helps after a run has failed."""

    resumes: bool
    """Whether resuming can succeed. A resumed run has the same settings and code."""
    first_step: str = ""
    """What to do before resuming or starting a new run; empty if only the run's error says that."""


def remedy(cause: Cause | None, rounds_done: int, summary: RunSummary | None, *, is_app: bool) -> Remedy:
    """Return the remedy for a failed run.

    Args:
        cause: The cause of the run's error, if it has one.
        rounds_done: The number of committed rounds.
        summary: The run's findings, if there are any.
        is_app: Whether it is a Flower app.
    """
    if cause is Cause.FINAL_STEP:
        return Remedy(True, "fix the cause at the site, or add --without SITE to finish without it")
    if cause is Cause.NOT_FINITE:  # resuming would aggregate the same updates
        return Remedy(False, "lower the learning rates, leave out a faulty site or use a robust strategy")
    if cause in (Cause.TRAINS_NOTHING, Cause.LACKS_METRIC):
        return Remedy(False, "fix the run file or the task")
    if cause is Cause.STATE_MISSING:
        return Remedy(True, "have the owners restore that state, or add --reset-missing-state to continue without it")
    if cause is Cause.NEEDS_UPGRADE:
        return Remedy(True, "upgrade those sites")
    code = summary.failure_codes[0] if summary and summary.failure_codes else ""
    if code == "overdue" and not rounds_done:  # a resumed run has the same limit
        return Remedy(False, "raise round.deadline_max_s or lower training.epochs")
    if code in FIRST_STEPS:
        return Remedy(True, FIRST_STEPS[code])
    if code == "not_finite" or (code in RUN_FAULTS and not rounds_done):
        return Remedy(False, f"fix the {'app' if is_app else 'run file, the task'} or the sites' data")
    return Remedy(bool(rounds_done or code or cause in (Cause.UNAVAILABLE, Cause.UNWRITABLE)))
