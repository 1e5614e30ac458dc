"""API routes of the model registry: list and download models, set and roll back aliases."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from fastapi import APIRouter, Query, Request
from fastapi import Path as InPath
from fastapi.responses import FileResponse
from pydantic import BaseModel, ConfigDict, Field

from fl.errors import ConfigError
from server.api.auth import CurrentUser, Operator, Viewer
from server.api.context import context_of
from server.views import models as views
from server.views.page import MAX_PAGE_SIZE, NotFoundError, Page

router = APIRouter(tags=["models"])

Reference = Annotated[str, InPath(max_length=63, description="A model's number, or an alias.")]
AliasName = Annotated[str, InPath(max_length=63, pattern=r"^[A-Za-z][A-Za-z0-9._-]{0,62}$")]


class Target(BaseModel):
    """The model that an alias should point at."""

    model_config = ConfigDict(extra="forbid")

    model: Annotated[int, Field(ge=1, le=2**31 - 1)]


class ModelFile(FileResponse):
    """A safetensors file."""

    media_type = "application/octet-stream"


@router.get("/models")
def list_models(
    request: Request,
    current: Viewer,
    run: Annotated[str, Query(max_length=128)] = "",
    limit: Annotated[int, Query(ge=1, le=MAX_PAGE_SIZE)] = 50,
    after: Annotated[str, Query(max_length=64, description="`next` of the previous page.")] = "",
) -> Page[views.ModelRow]:
    """List the stored models with their lineage, newest first."""
    context = context_of(request)
    with context.store.read() as session:
        return views.models(session, context.home, run=run, limit=limit, after=after, visible=current.visible)


@router.get("/models/{reference}")
def show_model(request: Request, current: Viewer, reference: Reference) -> views.ModelRow:
    """Get one model."""
    return _model(request, current, reference)


@router.get("/models/{reference}/file", response_class=ModelFile)
def download_model(request: Request, current: Viewer, reference: Reference) -> ModelFile:
    """Download a model as safetensors; the `ETag` is its digest."""
    found = _model(request, current, reference)
    path = Path(found.path)
    if not path.is_file():
        raise NotFoundError(
            f"the file of model {found.number} no longer exists: {path.name}",
            hint="fl model promote keeps a model's file",
        )
    return ModelFile(path, filename=f"{found.run}-round-{found.round}.safetensors", headers={"ETag": found.digest})


@router.get("/aliases")
def list_aliases(request: Request, current: Viewer) -> tuple[views.AliasRow, ...]:
    """List the aliases and their current models."""
    with context_of(request).store.read() as session:
        return views.aliases(session, visible=current.visible)


@router.get("/aliases/{name}")
def show_alias(request: Request, current: Viewer, name: AliasName) -> tuple[views.AliasRow, ...]:
    """Get the history of an alias, newest first."""
    with context_of(request).store.read() as session:
        return views.alias_history(session, name, visible=current.visible)


@router.put("/aliases/{name}", status_code=204)
def set_alias(request: Request, current: Operator, name: AliasName, target: Target) -> None:
    """Point an alias at a model."""
    found = _model(request, current, str(target.model))
    check_alias(request, current, name)
    context_of(request).actions.models.set_alias(current.actor, name, found.number)


@router.post("/aliases/{name}/rollback", status_code=204)
def roll_back_alias(request: Request, current: Operator, name: AliasName) -> None:
    """Point an alias at its previous model."""
    check_alias(request, current, name, must_exist=True)
    context_of(request).actions.models.roll_back_alias(current.actor, name)


def _model(request: Request, current: CurrentUser, reference: str) -> views.ModelRow:
    context = context_of(request)
    with context.store.read() as session:
        return views.model(session, context.home, reference, visible=current.visible)


def check_alias(request: Request, current: CurrentUser, name: str, *, must_exist: bool = False) -> None:
    """Refuse to move an alias away from a model that the user cannot see, or, with ``must_exist``, back to one."""
    with context_of(request).store.read() as session:
        exists = any(alias.name == name for alias in views.aliases(session))
        alias = next((row for row in views.aliases(session, visible=current.visible) if row.name == name), None)
    if alias is None and (exists or must_exist):
        raise NotFoundError(f"no alias {name}", hint="fl model list")
    if alias is not None and must_exist and alias.before is None:
        raise ConfigError(f"{name} has no version before model {alias.model}", hint="fl model promote")
