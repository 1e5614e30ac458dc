"""The changes of requests that ``fl.report.facts.history`` derives, and their names in the centre's store and API."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from fl.causes import DECLINED, Cause
from fl.report.facts import Outcome

Status = Outcome | Literal["deferred"]
"""``deferred``: the site awaits its training window or its owner's approval. The report counts it as ``spare``."""

STORED_OUTCOME: dict[Status, str] = {
    "waiting": "asked",
    "answered": "landed",
    "failed": "failed",
    "deferred": "waits",
    "late": "late",
    "silent": "missing",
    "spare": "missing",
    "dropped": "missing",
}


class Change(NamedTuple):
    """A new status of the requests to some sites. It also reports a reply whose request is not in the journal."""

    status: Status
    round: int
    attempt: int | None
    """``None`` for a late reply, whose attempt the journal does not record. Evaluations always have attempt 1."""
    phase: str
    """As in the journal; empty for training, if the journal does not say whether it is masked."""
    sites: Sequence[str] | None
    """``None`` for all sites that have not replied."""


def unanswered_outcome(cause: Cause | None, *, is_abandoned: bool, is_masked: bool) -> Outcome:
    """Return the outcome of the requests that had no reply when their attempt ended with this cause."""
    if cause is Cause.BUDGET_SPENT and not is_abandoned:
        return "spare"
    if cause in DECLINED:
        return "spare"
    # The cause does not record a timeout of a masked stage, or of a Flower app's message other than the last.
    has_timed_out = is_masked or cause in (Cause.DEADLINE, Cause.ALL_SETTLED)
    return "silent" if is_abandoned or has_timed_out else "spare"
