"""Limits a study in which the site only tests to the evaluation of one model, at one threshold.

The owner may approve before that model exists, so the first one that the site is asked to test uses the approval up.
"""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING

from edge.owner.approvals import store
from edge.owner.approvals.store import Entry
from fl.errors import RefusedError
from fl.protocol.operations import INTERVALS, PLACEMENTS, CheckData, CountClasses, Ping, RunQuery, operation_of

if TYPE_CHECKING:
    from edge.home import Home
    from edge.request import SiteRequest

_QUERIES = ("evaluation", INTERVALS, PLACEMENTS)


def tested_model(request: SiteRequest) -> str:
    """Return a digest of all that decides a request's predictions; empty if it releases nothing of the records.

    Raises:
        RefusedError: If it is no part of a test.
    """
    assert request.job
    match operation_of(request.job.request):
        case Ping() | CheckData(with_counts=False) | CountClasses(only_number=True, only_weight=False):
            return ""
        case RunQuery(query=query) if query.get("kind") in _QUERIES and query.get("is_test") and "other" not in query:
            parts = [query.get("model"), query.get("threshold"), request.job.task, request.split]
            return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()
    raise RefusedError("the centre declared that this site only tests a model", code="less_protected")


def claim(home: Home, entry: Entry, model: str) -> None:
    """Use a study's approval for a model.

    Raises:
        RefusedError: If it was used for another.
        StorageError: If that cannot be recorded.
    """
    assert entry.decision
    if store.claim_approval(home, entry.scope, entry.decision, model) != model:
        problem = f"the approval of study {entry.id} covers one model, and the site has already tested another"
        raise RefusedError(problem, hint="its owner can approve the study again", code="study_refused")
