"""The base model that a request sends: its place in admission, and in the owner's review."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from fl.console import human_bytes
from fl.errors import ConfigError, RefusedError
from fl.tasks import _sent_base
from fl.tasks._sent_base.description import Description

if TYPE_CHECKING:
    from edge.request import SiteRequest
    from fl.policy.loader import Policy


def of_request(request: SiteRequest) -> Description | None:
    """Return the description of a request's base, if it sends one; raises ``RefusedError`` if it is invalid."""
    has_task = request.job is not None and isinstance(request.job.task, dict)
    digest = _sent_base.digest_of(request.job.task) if request.job and has_task else ""
    if not digest:
        return None
    try:
        description = Description.decode(request.sent_base)
    except ConfigError as err:
        raise RefusedError(f"the request is invalid: {err.message}") from err
    if description.digest != digest:
        raise RefusedError("the request is invalid: it describes another base model than task.base")
    return description


def gap(policy: Policy, request: SiteRequest) -> str:
    """Return why the policy does not cover a request's base, or an empty string. Trust in the code does not."""
    description = of_request(request)
    if description is None or policy.apps.sent_bases:
        return ""
    return f"the run sends the base model {description.digest}, which needs an approval or apps.sent_bases = true"


def describe(base: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of the review for ``Scope.base``. They are untrusted text."""
    yield ""
    yield f"base model from the centre, sha256 {base['digest']}"
    for name, file in base["files"].items():
        yield f"  {name}, {human_bytes(file['size_bytes'])}, sha256 {file['sha256']}"
    if not base["templates"]:
        yield "  no chat template"
    for name, template in base["templates"].items():
        yield f"chat template in {name}; it is code that runs on your records:"
        for number, line in enumerate(template.split("\n"), 1):
            yield f"{number:5} | {line}"
