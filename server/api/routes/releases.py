"""API routes of releases: upload an artifact, start, continue and withdraw a rollout, and list what runs where."""

from __future__ import annotations

import dataclasses
import functools
import time
from typing import Annotated

from fastapi import APIRouter, Query, Request
from fastapi import Path as InPath
from pydantic import BaseModel, ConfigDict, Field

from fl.errors import InputError
from fl.serving import signing
from fl.serving.release import MAX_MODEL_BYTES, MAX_NUMBER, SignedRelease
from server.actions.artifact_parts import receive_part
from server.actions.releases import MAX_SOAK_S
from server.api.auth import CurrentUser, Operator, Viewer
from server.api.context import context_of
from server.api.routes.models import AliasName, Project
from server.api.routes.requests import BINARY_BODY, body_of
from server.views.model import releases as views
from server.views.page import NotFoundError

router = APIRouter(tags=["releases"])

Digest = Annotated[str, InPath(pattern=r"^[0-9a-f]{64}$", description="SHA-256 of the ONNX file.")]
Number = Annotated[int, InPath(ge=1, le=MAX_NUMBER, description="The release's version.")]


class ReleaseRequest(BaseModel):
    """A signed release, and the plan of its rollout."""

    model_config = ConfigDict(extra="forbid")

    document: Annotated[str, Field(max_length=signing.MAX_DOCUMENT_CHARS, description="The signed JSON text.")]
    key: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$", description="The signer's Ed25519 public key.")]
    signature: Annotated[str, Field(pattern=r"^[0-9a-f]{128}$")]
    model: Annotated[int, Field(ge=1, le=2**31 - 1, description="The alias's model, which was exported.")]
    canary: Annotated[dict[str, str], Field(max_length=50, description="Labels of the canary sites.")] = {}
    sites: Annotated[list[str], Field(max_length=10_000, description="Only these sites; default: all.")] = []
    soak_s: Annotated[float, Field(ge=0, le=MAX_SOAK_S, description="How long the canaries must serve it.")] = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Artifact:
    """An uploaded ONNX file."""

    digest: str
    size_bytes: int


@router.get("/releases")
def list_releases(
    request: Request, current: Viewer, alias: Annotated[str, Query(max_length=63)] = "", project: Project = ""
) -> tuple[views.Serving, ...]:
    """List the released aliases, with their rollouts and the version at each site."""
    with context_of(request).store.read() as session:
        return views.serving(session, time.time(), alias=alias, project=project, visible=current.visible)


@router.get("/releases/{name}")
def show_releases(request: Request, current: Viewer, name: AliasName, project: Project = "") -> views.Serving:
    """Get an alias's releases, the number of its next release, and the version at each site."""
    with context_of(request).store.read() as session:
        return views.of_alias(session, name, time.time(), project=project, visible=current.visible)


@router.get("/releases/{name}/artifacts/{digest}")
def show_artifact(
    request: Request, current: Operator, name: AliasName, digest: Digest, project: Project = ""
) -> Artifact:
    """Check whether an ONNX file has been uploaded."""
    path = context_of(request).home.artifact(_project(request, current, name, project), digest)
    try:
        return Artifact(digest, path.stat().st_size)
    except FileNotFoundError:
        raise NotFoundError(f"no artifact {digest}", hint="upload it", code="no_artifact") from None


@router.put("/releases/{name}/artifacts/{digest}", status_code=204, openapi_extra={"requestBody": BINARY_BODY})
def upload_artifact(
    request: Request, current: Operator, name: AliasName, digest: Digest, project: Project = ""
) -> None:
    """Upload an ONNX file of up to 2 GiB as the request's body. It must match the digest."""
    project = _project(request, current, name, project)
    context_of(request).actions.releases.upload(current.actor, name, project, digest, body_of(request))


@router.patch("/releases/{name}/artifacts/{digest}", name="upload_part", openapi_extra={"requestBody": BINARY_BODY})
def _upload_part(
    request: Request,
    current: Operator,
    name: AliasName,
    digest: Digest,
    offset: Annotated[int, Query(ge=0, description="The position of the body in the file.")],
    size_bytes: Annotated[int, Query(ge=1, le=MAX_MODEL_BYTES, description="The length of the whole file.")],
    project: Project = "",
) -> dict[str, int]:
    """Upload up to 2 MiB of an ONNX file. Send the next part from `received_bytes`, until that is `size_bytes`."""
    context, project = context_of(request), _project(request, current, name, project)
    store = functools.partial(context.actions.releases.upload, current.actor, name, project, digest)
    artifact, part = context.home.artifact(project, digest), b"".join(body_of(request))
    return {"received_bytes": receive_part(artifact, part, offset=offset, size_bytes=size_bytes, store=store)}


@router.post("/releases/{name}", status_code=201)
def create_release(
    request: Request, current: Operator, name: AliasName, body: ReleaseRequest, project: Project = ""
) -> views.ReleaseRow:
    """Start the rollout of a signed release. Repeating the request changes nothing."""
    project = _project(request, current, name, project)
    signed = SignedRelease(document=body.document, key=body.key, signature=body.signature)
    release = signing.parse(signed)
    if (release.project, release.alias) != (project, name):
        raise InputError(f"the release is signed for {release.project}/{release.alias}, not for {project}/{name}")
    return context_of(request).actions.releases.create(
        current.actor, signed, body.model, canary=body.canary, sites=body.sites, soak_s=body.soak_s
    )


@router.post("/releases/{name}/{number}/continue")
def continue_release(
    request: Request, current: Operator, name: AliasName, number: Number, project: Project = ""
) -> views.ReleaseRow:
    """End a release's canary phase, so that all sites receive it."""
    project = _project(request, current, name, project)
    return context_of(request).actions.releases.continue_rollout(current.actor, name, project, number)


@router.post("/releases/{name}/{number}/withdraw")
def withdraw_release(
    request: Request, current: Operator, name: AliasName, number: Number, project: Project = ""
) -> views.ReleaseRow:
    """Withdraw a release, so that sites return to the version they retained. The alias does not move."""
    project = _project(request, current, name, project)
    return context_of(request).actions.releases.withdraw(current.actor, name, project, number)


def _project(request: Request, current: CurrentUser, name: str, project: str) -> str:
    with context_of(request).store.read() as session:
        return views.project_of(session, name, project=project, visible=current.visible)
