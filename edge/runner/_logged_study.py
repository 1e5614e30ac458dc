"""Finds a request's study and selections for the egress log, under any policy and also after a refusal."""

from __future__ import annotations

import contextlib
import json

from edge.admission import Admission
from edge.approvals.gate import scope_of
from edge.approvals.scope import ID_LENGTH, Scope
from edge.request import SiteRequest
from fl.errors import FLError
from fl.policy._selections import selections_of
from fl.protocol._causes import study_of
from fl.tasks import registry

_MAX_RUNS = 64
_first_scopes: dict[str | int, Scope] = {}
"""The scope with which each recent run began, at a site that stores no studies because its approvals are off."""


def study_id(request: SiteRequest, admission: Admission | None, refusal: str) -> str:
    """Return the ID of the study that admitted or held the request; empty if there is none."""
    if admission is None:
        return study_of(refusal)
    if admission.approval:
        return admission.approval.id
    try:
        scope = scope_of(request, admission.dataset.name)
    except FLError:
        return ""
    run = request.study.run or request.run_id
    if (first := _first_scopes.get(run)) and first.includes(scope):  # [data] may drop classes and categories
        return first.digest[:ID_LENGTH]
    if len(_first_scopes) >= _MAX_RUNS:
        del _first_scopes[next(iter(_first_scopes))]
    _first_scopes[run] = scope
    return scope.digest[:ID_LENGTH]


def selections(request: SiteRequest) -> list[str]:
    """Describe how a request selects and recodes rows; nothing if its settings are malformed."""
    with contextlib.suppress(FLError, TypeError, ValueError, RecursionError, OverflowError):
        task = dict(request.job.task) if request.job else {}
        if task.get("name") not in registry.ANALYSES:
            task["name"] = ""  # creating the task could import torch into the runner
        return [
            f"{it.key} {it.column} = {json.dumps(it.value)}" if it.description.endswith("...") else it.description
            for it in selections_of(task, request.split)
        ]
    return []
