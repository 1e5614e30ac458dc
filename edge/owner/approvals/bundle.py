"""Reads the name and the signers of a request's code, without importing it."""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from typing import TYPE_CHECKING

from fl.errors import ConfigError, RefusedError
from fl.flower import signing

if TYPE_CHECKING:
    from edge.request import SiteRequest

MAX_NAME_CHARS = 200
MAX_CACHED_SIGNERS = 64

_signers: dict[tuple[str, str | None], list[str]] = {}
"""The keys that signed a bundle, by its digest and task."""


def is_signed(request: SiteRequest, trusted_keys: Collection[str]) -> bool:
    """Return whether one of these keys has signed all files of the request's bundle."""
    if not trusted_keys or (request.is_run_file and request.job is None):
        return False
    task = _task_name(request) if request.is_run_file else None
    if (request.app_digest, task) not in _signers:
        if len(_signers) >= MAX_CACHED_SIGNERS:
            _signers.clear()
        try:
            _signers[request.app_digest, task] = signing.signers(_files_of(request), task)
        except RefusedError:
            return False
    return any(key in trusted_keys for key in _signers[request.app_digest, task])


def name_of(request: SiteRequest) -> str:
    """Return the name of a request's task or app.

    Raises:
        RefusedError: If the owner could not review its code.
    """
    files = {} if request.is_builtin else _files_of(request)
    if request.is_run_file:
        return _task_name(request)[:MAX_NAME_CHARS]
    try:
        project = signing.project_of(files)
        return f"{project['tool']['flwr']['app']['publisher']}/{project['project']['name']}"[:MAX_NAME_CHARS]
    except (ConfigError, LookupError, TypeError) as err:
        raise RefusedError("the app's pyproject.toml does not name the app and its publisher") from err


def _task_name(request: SiteRequest) -> str:
    return str(request.job.task.get("name", "")) if request.job and isinstance(request.job.task, dict) else ""


def _files_of(request: SiteRequest) -> dict[str, bytes]:
    if hashlib.sha256(request.bundle).hexdigest() != request.app_digest:
        raise RefusedError(f"the app's bundle does not match the digest {request.app_digest[:64]}", code="app_digest")
    try:
        return signing.read_bundle(request.bundle)
    except ConfigError as err:
        raise RefusedError(err.message) from err
