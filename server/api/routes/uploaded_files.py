"""API routes that upload a project's files, such as pretrained weights. No route returns their content."""

from __future__ import annotations

import dataclasses
from typing import Annotated

from fastapi import APIRouter, Path, Query, Request

from fl.system.files import state_directory
from server.api.auth import Operator
from server.api.context import context_of
from server.api.routes.requests import BINARY_BODY, body_of, target_project
from server.store.uploaded_files import path_of

router = APIRouter(tags=["runs"])

Digest = Annotated[str, Path(pattern=r"^[0-9a-f]{64}$", description="SHA-256 of the file.")]
Project = Annotated[str, Query(max_length=63, description="If omitted: the user's only project, or `default`.")]
Size = Annotated[int, Query(ge=1, le=2**53, description="The length of the whole file.")]


@dataclasses.dataclass(frozen=True, slots=True)
class UploadedFile:
    """A file of a project."""

    path: str
    """The value for ``run.initial_model``."""
    is_stored: bool


@router.get("/path-check")
def check_path(
    request: Request,
    current: Operator,
    path: Annotated[str, Query(max_length=4096, description="The path, as in a run file.")],
    is_model: Annotated[bool, Query(description="Whether it names a model, which must exist.")] = True,
    project: Project = "",
) -> dict[str, bool]:
    """Check whether a run of the user may name a path at the centre, so that no upload is needed."""
    files = context_of(request).actions.files
    return {"is_usable": files.is_usable(current.actor, target_project(current, project), path, is_model=is_model)}


@router.get("/uploads/{digest}")
def show_upload(
    request: Request, current: Operator, digest: Digest, size_bytes: Size, project: Project = ""
) -> UploadedFile:
    """Get a file's `path` for `run.initial_model`, and whether the project has it. Fails if there is no room for it."""
    context = context_of(request)
    project = target_project(current, project)
    path = path_of(context.home.models, project, digest)
    is_stored = path.is_file()
    if not is_stored:
        context.actions.files.check_room(project, digest, size_bytes)
    return UploadedFile(state_directory.contract(str(path.absolute()), context.home.root), is_stored)


@router.patch("/uploads/{digest}", openapi_extra={"requestBody": BINARY_BODY})
def upload_file_part(
    request: Request,
    current: Operator,
    digest: Digest,
    offset: Annotated[int, Query(ge=0, description="The position of the body in the file.")],
    size_bytes: Size,
    project: Project = "",
) -> dict[str, int]:
    """Upload up to 2 MiB of a project's file. Send the next part from `received_bytes`, until that is `size_bytes`."""
    project = target_project(current, project)
    part = b"".join(body_of(request))
    files = context_of(request).actions.files
    received_bytes = files.receive_part(current.actor, project, digest, part, offset=offset, size_bytes=size_bytes)
    return {"received_bytes": received_bytes}
