"""How a site reports that a study waits for its owner's approval.

It sends a temporary refusal with ``Cause.APPROVAL``. A centre without approvals takes it for the start of a training
window, and so waits too.
"""

from __future__ import annotations

import re

from fl.protocol._causes import Cause, has_cause, split_retry_time, study_of, with_cause, without_causes

PENDING = "waiting for the owner's approval"
DECIDED = with_cause("the owner has decided on the study", Cause.DECIDED)
"""The reason with which a journal records the end of such a wait."""

_UNDECLARED = "undeclared selection of rows"
"""Starts the part of a reason that names the run file's keys."""

_REVEALS = "the difference from an earlier run would reveal"
"""Starts the part of a reason that names the exposed sites."""

UNMASKED_RESULTS = "the site's own results would leave it unmasked"
"""The part of a reason for a study without secure aggregation."""

PROBE_MESSAGE_TYPE = "query.fedfleet_approval"
"""The type of the message that asks whether a Flower app may run. The site's runner answers it, not the app."""

MIN_PROBE_INTERVAL_S, MAX_PROBE_INTERVAL_S = 10.0, 60.0


def probe_interval_s(waited_s: float) -> float:
    """Return the delay before a pending site is asked again: a tenth of the wait so far, within limits."""
    return min(max(waited_s / 10, MIN_PROBE_INTERVAL_S), MAX_PROBE_INTERVAL_S)


def is_pending(reason: str) -> bool:
    """Return whether the reason of a temporary refusal is a missing approval."""
    return has_cause(reason, Cause.APPROVAL)


def pending_causes(reason: str) -> str:
    """Return the end of such a refusal, which says what needs the approval; empty if it does not say."""
    match = re.search(r"\bstudy \w+[^:]*: (.+)", split_retry_time(without_causes(reason))[0])
    return match[1] if match else ""


def pending_study(reason: str) -> str:
    """Return the ID of the study that such a refusal names; empty if it names none."""
    return study_of(reason) if is_pending(reason) else ""
