"""How a site reports that a study waits for its owner's approval.

It sends a temporary refusal with one of the causes in ``fl.causes.PENDING``, and with the ID of the study.
"""

from __future__ import annotations

from fl import causes

PENDING = "waiting for the owner's approval"
DECIDED = "the owner has decided on the study"
"""The reason with which a journal records the end of such a wait."""

UNDECLARED = "undeclared selection of rows"
"""Starts the part of a reason that names the run file's keys."""

REVEALS = "the difference from an earlier run would reveal"
"""Starts the part of a reason that names the exposed sites."""

UNMASKED_RESULTS = "the site's own results would leave it unmasked"
"""The part of a reason for a study without secure aggregation."""

PROBE_MESSAGE_TYPE = "query.fedfleet_approval"
"""The type of the message that asks whether a Flower app may run. The site's runner answers it, not the app."""

MIN_PROBE_INTERVAL_S, MAX_PROBE_INTERVAL_S = 10.0, 60.0


def probe_interval_s(waited_s: float) -> float:
    """Return the delay before a pending site is asked again: a tenth of the wait so far, within limits."""
    return min(max(waited_s / 10, MIN_PROBE_INTERVAL_S), MAX_PROBE_INTERVAL_S)


def is_pending(cause: causes.Cause | None) -> bool:
    """Return whether the cause of a temporary refusal is a missing approval."""
    return cause in causes.PENDING


def pending_causes(reason: str) -> str:
    """Return the end of such a refusal, which says what needs the approval; empty if it does not say. For display."""
    return reason.partition(": ")[2]
