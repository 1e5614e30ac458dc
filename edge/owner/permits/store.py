"""Passes permits from the runner to the link, as files. They contain no record's content.

::

    permits/<message id>.json       until the reply to that message has left
    permits/<digest>.fab            custom code, whose signatures admission checks
    kept-replies/*/permit.json      as long as that reply
    work/*/permit.json              as long as that work directory

A permit is synced before its reply is written, and a reply without one never leaves. A result's permit is its request's
admission. That of an error of the site itself only names that reply, because a refusal must reach its run.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import time
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING

from edge.home import Home
from edge.owner import datasets
from edge.request import SiteRequest
from edge.spool import stored_replies
from edge.status import work_directories
from fl.config import load, to_dict
from fl.config.fields import field_values
from fl.data.access import DataAccess
from fl.errors import FLError
from fl.flower.records import RunFileJob
from fl.policy import upgrade
from fl.policy.loader import Policy
from fl.protocol.port import Request
from fl.protocol.study import Study
from fl.system.files import sync_directory, write_atomic
from fl.system.files.file_errors import writing

if TYPE_CHECKING:
    from edge.owner.permits.permit import Permit

FORMAT = 1
OF_STORED_REPLY = "permit.json"
ORPHAN_S = 3600.0
"""The age from which a permit is deleted if the outbox does not have its reply."""


def path_of(home: Home, message_id: str) -> Path:
    """Return the file for the reply to a message."""
    return home.permits / f"{Path(message_id).name}.json"


def write(home: Home, path: Path, permit: Permit) -> None:
    """Durably store a permit; raises ``StorageError``."""
    request = permit.request
    _create_directory(home)
    if not request.is_builtin:
        with writing(path):
            _keep_code(_code_path(home, request), request.bundle)
    described = field_values(request) | {
        "study": request.study.to_json(),
        "job": dataclasses.asdict(request.job) if request.job else None,
        "run_config": dict(request.run_config),
    }
    del described["bundle"], described["app_directory"]
    fields = {
        "format": FORMAT,
        "request": described,
        "policy": to_dict(permit.policy),
        "dataset": to_dict(permit.dataset),
        "access": permit.access.encode(),
        "study_id": permit.study_id,
        "last_pause_ns": permit.last_pause_ns,
        "rows": permit.rows,
    }
    write_atomic(path, json.dumps(fields), mode=0o600)


def write_for_error(home: Home, message_id: str, reply_id: str) -> None:
    """Durably permit one error reply that the site itself has written; raises ``StorageError``."""
    _create_directory(home)
    write_atomic(path_of(home, message_id), json.dumps({"format": FORMAT, "error_reply": reply_id}), mode=0o600)


def permitted_error(home: Home, message_id: str) -> str | None:
    """Return the id of the error reply that a message's permit names; ``None`` for any other permit, or without one."""
    try:
        fields = json.loads(path_of(home, message_id).read_bytes())
        return str(fields["error_reply"]) if fields["format"] == FORMAT else None
    except (OSError, ValueError, TypeError, LookupError):
        return None


def read(home: Home, path: Path) -> Permit | None:
    """Return the permit of an admitted request; ``None`` if it is missing or damaged, or has a later format."""
    from edge.owner.permits.permit import Permit  # a link that never has a reply does not need admission

    try:
        fields = json.loads(path.read_bytes())
        if fields["format"] != FORMAT:
            return None
        described = fields["request"]
        described["study"] = Study.from_json(described["study"])
        if job := described["job"]:
            described["job"] = RunFileJob(**job | {"request": Request(**job["request"])})
        request = SiteRequest(**described)
        if not request.is_builtin:
            request = dataclasses.replace(request, bundle=_code_path(home, request).read_bytes())
        return Permit(
            request=request,
            policy=load(Policy, upgrade.of_permit(fields["policy"])),
            dataset=load(datasets.Dataset, fields["dataset"]),
            access=DataAccess.decode(fields["access"], ignores_unknown=True),
            study_id=fields["study_id"],
            last_pause_ns=fields["last_pause_ns"],
            rows=fields["rows"],
        )
    except (OSError, FLError, ValueError, TypeError, LookupError):
        return None


def delete(home: Home, message_id: str) -> None:
    """Delete the permit of a reply that is no longer in the outbox."""
    with contextlib.suppress(OSError):
        path_of(home, message_id).unlink()


def sweep(home: Home, waiting: Collection[str]) -> None:
    """Delete the old files that no reply needs, given the messages whose replies are in the outbox."""
    is_code_needed = bool(waiting or stored_replies.entries(home) or work_directories.entries(home))
    for path in home.permits.glob("*"):
        is_needed = is_code_needed if path.suffix == ".fab" else path.stem in waiting
        with contextlib.suppress(OSError):
            if not is_needed and path.stat().st_mtime < time.time() - ORPHAN_S:
                path.unlink()


def _create_directory(home: Home) -> None:
    with writing(home.permits):
        if not home.permits.is_dir():
            home.permits.mkdir(mode=0o700, exist_ok=True)
            sync_directory(home.path)


def _code_path(home: Home, request: SiteRequest) -> Path:
    return home.permits / f"{request.app_digest}.fab"


def _keep_code(path: Path, bundle: bytes) -> None:
    try:
        os.utime(path)
    except FileNotFoundError:
        write_atomic(path, bundle, mode=0o600)
