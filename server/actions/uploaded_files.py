"""Receives a project's files, such as pretrained weights, and checks one that a run names as its initial model."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from pathlib import Path

from fl.aggregation import data_checks
from fl.arrays import ArrayFile
from fl.console import human_bytes
from fl.errors import ConfigError, InputError, JournalError, StorageError
from fl.system.files import disk
from fl.system.files.digests import file_digest
from fl.workflows import standardisation
from server.actions import artifact_parts
from server.actions.authorisation import Permissions, RunAuthoriser, permissions_of, resolve, server_config
from server.actions.context import ActionContext
from server.actions.path_settings import PathSetting
from server.actions.projects import check_not_archived
from server.home import Home
from server.settings.projects import grants_of
from server.store import audit
from server.store.audit import Actor
from server.store.uploaded_files import path_of, project_of

DEFAULT_LIMIT_GIB = 20.0
MAX_HEADER_BYTES = 4 << 20
"""Enough for about 30,000 tensors. The control plane parses a model's header in memory."""

KEY = "run.initial_model"


class FileActions:
    """Actions on a project's uploaded files."""

    def __init__(self, context: ActionContext) -> None:
        self._context = context

    def is_usable(self, actor: Actor, project: str, path: str, *, is_model: bool) -> bool:
        """Return whether the user's run may name a path at the centre. This reveals no more than a submission."""
        home = self._context.home
        if actor.via == "cli":
            return not is_model or os.path.isfile(resolve(home, path) or "")
        with self._context.store.read() as session:
            permissions = permissions_of(session, actor.who) or Permissions(is_admin=False, visible=())
            return RunAuthoriser(session, home, project, permissions).accepts(PathSetting(KEY, path, is_model))

    def check_room(self, project: str, digest: str, size_bytes: int) -> None:
        """Refuse a new file that the project or the disk has no room for.

        Raises:
            BusyError: If the project is archived.
            InputError: If the file would exceed the project's limit.
            StorageError: If the disk is too full.
        """
        home = self._context.home
        with self._context.store.read() as session:
            check_not_archived(session, project)
        limit_gib = grants_of(server_config(home).projects, project).upload_limit_gib
        limit_gib = DEFAULT_LIMIT_GIB if limit_gib is None else limit_gib
        directory = path_of(home.models, project, digest).parent
        sizes_bytes = {path.name: disk.size_bytes(path) for path in directory.glob("*")}
        received_bytes = sum(size for name, size in sizes_bytes.items() if digest in name)
        used_bytes = sum(sizes_bytes.values()) - received_bytes
        if used_bytes + size_bytes > limit_gib * disk.GIB:
            raise InputError(
                f"the file has {human_bytes(size_bytes)}, but project {project} may upload {limit_gib:g} GiB "
                f"and has used {human_bytes(used_bytes)}",
                hint=f"delete runs with uploaded weights, or ask an admin to raise projects.{project}.upload_limit_gib",
                code="request_too_long",
            )
        free_bytes = shutil.disk_usage(home.models if home.models.is_dir() else home.path).free
        if 2 * size_bytes - received_bytes > free_bytes:  # the parts are copied while they are verified
            raise StorageError(
                f"the centre needs {human_bytes(2 * size_bytes)} of free disk space to receive the file",
                hint=artifact_parts.SPACE_HINT,
            )

    def receive_part(
        self, actor: Actor, project: str, digest: str, part: bytes, *, offset: int, size_bytes: int
    ) -> int:
        """Add a part to a file, and return the offset of the next. The complete file is verified, but not parsed."""
        target = path_of(self._context.home.models, project, digest)
        if target.is_file():
            return size_bytes
        self.check_room(project, digest, size_bytes)

        def store(chunks: Iterable[bytes]) -> None:
            with artifact_parts.verified(target, chunks, digest, limit_bytes=size_bytes) as file:
                with self._context.store.write() as session:
                    facts = {"project": project, "digest": digest, "size_bytes": file.size_bytes}
                    audit.append(session, actor, "file.upload", project, after=facts)
                    file.move_into_place()
                self._context.live.publish("audit", project)

        return artifact_parts.receive_part(target, part, offset=offset, size_bytes=size_bytes, store=store)


def is_pending(home: Home, project: str, model: str | None) -> bool:
    """Return whether a path names a file of the project that has yet to be uploaded."""
    path = resolve(home, model) if model else None
    return path is not None and project_of(home.models, path) == project and not os.path.exists(path)


def audit_facts(home: Home, model: str | None) -> dict[str, dict[str, str]]:
    """Return what the audit log records of a new run's initial model: its digest, unless its path identifies it."""
    if not model:
        return {}
    path = Path(model)
    if project_of(home.models, path):
        return {"initial_model": {"sha256": path.name}}
    return {} if home.manages(path) else {"initial_model": {"sha256": file_digest(path)}}


def check_model(home: Home, model: str | None) -> None:
    """Refuse an uploaded initial model that a run could not read, with a ``ConfigError``."""
    if not model or not project_of(home.models, path := Path(model)):
        return
    refusal = ConfigError(
        f"{KEY}: the upload {path.name[:12]} is not a float32 safetensors file with a valid header of at most "
        f"{MAX_HEADER_BYTES >> 20} MiB",
        hint="submit the run with fl run start, which converts other formats",
        code="invalid_value",
        key=KEY,
    )
    with path.open("rb") as source:
        if int.from_bytes(source.read(8), "little") > MAX_HEADER_BYTES:
            raise refusal
    try:
        with ArrayFile(path) as file:
            if not file.layout.size or not all(isinstance(value, str) for value in file.metadata.values()):
                raise refusal
            data_checks.method_of(file)
            standardisation.of_model(file)
    except (JournalError, RecursionError):
        raise refusal from None
