"""The base model that a request sends."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fl.errors import ConfigError, RefusedError
from fl.tasks.weights import sent_base
from fl.tasks.weights.sent_base.description import Description

if TYPE_CHECKING:
    from edge.request import SiteRequest


def of_request(request: SiteRequest) -> Description | None:
    """Return the description of a request's base, if it sends one; raises ``RefusedError`` if it is invalid."""
    has_task = request.job is not None and isinstance(request.job.task, dict)
    digest = sent_base.digest_of(request.job.task) if request.job and has_task else ""
    if not digest:
        return None
    try:
        description = Description.decode(request.sent_base)
    except ConfigError as err:
        raise RefusedError(f"the request is invalid: {err.message}") from err
    if description.digest != digest:
        raise RefusedError("the request is invalid: it describes another base model than task.base")
    return description
