"""API routes of the model registry: list, register and download models, set and roll back aliases."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated, Any

from fastapi import APIRouter, Query, Request
from fastapi import Path as InPath
from fastapi.responses import FileResponse
from pydantic import BaseModel, ConfigDict, Field

from fl.errors import ConfigError, InputError
from fl.projects import uploads
from fl.workflows.imported_model import Supplied
from server.actions.users import LOCAL
from server.api.auth import CurrentUser, Operator, Viewer
from server.api.context import context_of
from server.api.errors import ForbiddenError
from server.api.routes.requests import target_project
from server.store import erased_mark
from server.views.model import models as views
from server.views.model.model_card import ModelCard, card
from server.views.page import MAX_PAGE_SIZE, NotFoundError, Page

router = APIRouter(tags=["models"])

Reference = Annotated[str, InPath(max_length=63, description="A model's number, or an alias.")]
AliasName = Annotated[str, InPath(max_length=63, pattern=r"^[A-Za-z][A-Za-z0-9._-]{0,62}$")]
Project = Annotated[str, Query(max_length=63, description="Only this project; needed if several have the alias.")]


class Target(BaseModel):
    """The model that an alias should point at."""

    model_config = ConfigDict(extra="forbid")

    model: Annotated[int, Field(ge=1, le=2**31 - 1)]
    expected: Annotated[int | None, Field(ge=0, le=2**31 - 1)] = None
    """For compare-and-swap: the alias's current model, or 0 if the alias must not exist."""


class Registration(BaseModel):
    """A model that was trained elsewhere."""

    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)

    config: dict[str, Any]
    """A run file as JSON, whose task builds the model. Its `run.initial_model` is the `path` of an upload."""
    threshold: float | None = None
    """The probability from which the model predicts the second of two classes."""
    score_threshold: float | None = None
    """The same for the log odds, or for a script's own score."""
    preprocessing: dict[str, Any] | None = None
    """For a script, the values of each call of `pooled`; otherwise keys of `[task]` such as `scale`."""
    project: Annotated[str, Field(max_length=63)] = ""
    note: str = ""
    beside: Annotated[str | None, Field(max_length=4096)] = None
    """As for `POST /runs`."""
    upload: dict[str, str] | None = None
    """As for `POST /runs`."""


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
    project: Project = "",
) -> Page[views.ModelRow]:
    """List the stored models with their lineage, newest first."""
    context = context_of(request)
    with context.store.read() as session:
        return views.models(
            session, context.home, run=run, project=project, limit=limit, after=after, visible=current.visible
        )


@router.post("/models", status_code=201)
def register_model(request: Request, current: Operator, body: Registration) -> views.ModelRow:
    """Register a model that was trained elsewhere, without any training."""
    project = target_project(current, body.project)
    if body.beside is not None and body.upload is not None:
        raise InputError("upload cannot be combined with beside")
    if body.beside is not None and current.name != LOCAL:
        hint = "fl model register uploads a custom task from any machine"
        raise ForbiddenError("only the local operator can name a directory on the centre's host", hint=hint)
    number = context_of(request).actions.runs.register_model(
        current.actor,
        body.config,
        Supplied(threshold=body.threshold, score_threshold=body.score_threshold, preprocessing=body.preprocessing),
        beside=Path(body.beside) if body.beside else None,
        upload=None if body.upload is None else uploads.decode(body.upload),
        project=project,
        note=body.note,
    )
    return _model(request, current, str(number))


@router.get("/models/{reference}")
def show_model(request: Request, current: Viewer, reference: Reference, project: Project = "") -> views.ModelRow:
    """Get one model."""
    return _model(request, current, reference, project)


@router.get("/models/{reference}/card")
def show_card(request: Request, current: Viewer, reference: Reference, project: Project = "") -> ModelCard:
    """Get a model's card: its data, metrics, privacy, evaluations, votes, lineage, aliases and deployments."""
    context = context_of(request)
    with context.store.read() as session:
        return card(session, context.home, reference, time.time(), project=project, visible=current.visible)


@router.get("/models/{reference}/file", response_class=ModelFile)
def download_model(request: Request, current: Viewer, reference: Reference, project: Project = "") -> ModelFile:
    """Download a model as safetensors, which the audit log records; the `ETag` is its digest."""
    found = _model(request, current, reference, project)
    erased_mark.refuse(found.number, found.erased, error=NotFoundError)
    path = Path(found.path)
    if not path.is_file():
        raise NotFoundError(
            f"the file of model {found.number} no longer exists: {path.name}",
            hint="fl model promote keeps a model's file",
        )
    context_of(request).actions.models.record_download(current.actor, found)
    return ModelFile(path, filename=f"{found.run}-round-{found.round}.safetensors", headers={"ETag": found.digest})


@router.get("/aliases")
def list_aliases(request: Request, current: Viewer, project: Project = "") -> tuple[views.AliasRow, ...]:
    """List the aliases and their current models."""
    with context_of(request).store.read() as session:
        return views.aliases(session, project=project, visible=current.visible)


@router.get("/aliases/{name}")
def show_alias(request: Request, current: Viewer, name: AliasName, project: Project = "") -> tuple[views.AliasRow, ...]:
    """Get the history of an alias, newest first."""
    with context_of(request).store.read() as session:
        return views.alias_history(session, name, project=project, visible=current.visible)


@router.put("/aliases/{name}", status_code=204)
def set_alias(request: Request, current: Operator, name: AliasName, target: Target) -> None:
    """Point an alias of the model's project at the model; 409 if the alias is not at the `expected` model (0: none)."""
    found = _model(request, current, str(target.model))
    context_of(request).actions.models.set_alias(current.actor, name, found.number, expected=target.expected)


@router.post("/aliases/{name}/rollback", status_code=204)
def roll_back_alias(request: Request, current: Operator, name: AliasName, project: Project = "") -> None:
    """Point an alias at its previous model."""
    project = check_alias(request, current, name, must_exist=True, project=project)
    context_of(request).actions.models.roll_back_alias(current.actor, name, project)


def _model(request: Request, current: CurrentUser, reference: str, project: str = "") -> views.ModelRow:
    context = context_of(request)
    with context.store.read() as session:
        return views.model(session, context.home, reference, project=project, visible=current.visible)


def check_alias(
    request: Request, current: CurrentUser, name: str, *, must_exist: bool = False, project: str = ""
) -> str:
    """Return the project of an alias that the user can see; ``""`` if there is none, unless ``must_exist``."""
    with context_of(request).store.read() as session:
        alias = views.find_alias(session, name, project=project, visible=current.visible)
    if alias is None and must_exist:
        raise NotFoundError(f"no alias {name[:63]}", hint="fl model list")
    if alias is not None and must_exist and alias.before is None:  # or it is in a project that the user cannot see
        raise ConfigError(f"{name} has no version before model {alias.model}", hint="fl model promote")
    return alias.project if alias else ""
