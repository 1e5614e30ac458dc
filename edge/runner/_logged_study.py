"""Finds a request's study and selections for the egress log, under any policy and also after a refusal."""

from __future__ import annotations

import contextlib
import json
import re

from edge.admission import Admission
from edge.approvals.gate import scope_of
from edge.approvals.scope import ID_LENGTH
from edge.request import SiteRequest
from fl.errors import FLError
from fl.policy._selections import selections_of
from fl.protocol.approval import PENDING
from fl.tasks import registry

_HELD = re.compile(rf"(?:{re.escape(PENDING)} of|the owner \w+) study ([0-9a-f]{{{ID_LENGTH}}})")


def study_id(request: SiteRequest, admission: Admission | None, refusal: str) -> str:
    """Return the ID of the study that admitted or held the request; empty if there is none."""
    if admission is None:
        return found[1] if (found := _HELD.match(refusal)) else ""
    with contextlib.suppress(FLError):
        return (
            admission.approval.id
            if admission.approval
            else scope_of(request, admission.dataset.name).digest[:ID_LENGTH]
        )
    return ""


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
