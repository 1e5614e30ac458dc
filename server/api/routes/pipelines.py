"""API routes for pipelines: apply, list, show, delete, trigger, cancel, suspend and resume; also their executions."""

from __future__ import annotations

from typing import Annotated, Any

from fastapi import APIRouter, Body, Header, Query, Request, Response
from fastapi import Path as InPath
from pydantic import BaseModel, ConfigDict, Field

from server.api.auth import Operator, Viewer
from server.api.context import context_of
from server.api.routes.requests import target_project
from server.api.routes.runs import After, Limit
from server.settings.pipeline import MAX_PIPELINES, MAX_SOURCE
from server.views import pipelines as views
from server.views.page import Page

router = APIRouter(tags=["pipelines"])

_PROJECT = r"^[A-Za-z0-9._-]*$"
Name = Annotated[str, InPath(max_length=63, description="The pipeline's name.")]
Project = Annotated[
    str, Query(max_length=63, pattern=_PROJECT, description="Only this project; needed if several have the name.")
]
Target = Annotated[str, Query(max_length=63, description="If omitted: the user's only project, or `default`.")]
Number = Annotated[int, InPath(ge=1, le=2**31 - 1, description="The execution's number.")]


class ApplyRequest(BaseModel):
    """The pipelines that a project should have."""

    model_config = ConfigDict(extra="forbid")

    pipelines: Annotated[
        dict[str, dict[str, Any]],
        Field(max_length=MAX_PIPELINES, description="Each pipeline file as JSON by name; `run` and `gate` are inline."),
    ]
    project: Annotated[str, Field(max_length=63, description="If omitted: the user's only project, or `default`.")] = ""
    source: Annotated[str, Field(max_length=MAX_SOURCE, description="What manages them, such as a repository.")] = ""
    revision: Annotated[str, Field(max_length=MAX_SOURCE, description="The source's revision.")] = ""
    prune: Annotated[bool, Field(description="Delete the project's other pipelines of the same source.")] = False
    dry_run: Annotated[bool, Field(description="Validate and report the changes without making them.")] = False
    files: Annotated[
        dict[str, str], Field(max_length=MAX_PIPELINES, description="By name, the file to mention in errors.")
    ] = {}


@router.get("/pipelines")
def list_pipelines(request: Request, current: Viewer, project: Project = "") -> tuple[views.PipelineRow, ...]:
    """List the pipelines with their conditions and latest executions."""
    with context_of(request).store.read() as session:
        return views.pipelines(session, project=project, visible=current.visible)


@router.post("/pipelines")
def apply_pipelines(request: Request, current: Operator, body: ApplyRequest) -> views.Applied:
    """Create, update and prune pipelines atomically; the user becomes their author."""
    return context_of(request).actions.pipelines.apply(
        current.actor,
        target_project(current, body.project),
        body.pipelines,
        source=body.source,
        revision=body.revision,
        prune=body.prune,
        dry_run=body.dry_run,
        files=body.files,
    )


@router.get("/pipelines/{name}")
def show_pipeline(request: Request, current: Viewer, name: Name, project: Project = "") -> views.PipelineDetail:
    """Get a pipeline with its definition, generation and conditions."""
    with context_of(request).store.read() as session:
        return views.pipeline(session, name, project=project, visible=current.visible)


@router.put("/pipelines/{name}")
def put_pipeline(
    request: Request, current: Operator, name: Name, definition: Annotated[dict[str, Any], Body()], project: Target = ""
) -> views.Change:
    """Create or replace one pipeline from its file as JSON; it keeps its source."""
    actions = context_of(request).actions
    return actions.pipelines.apply(current.actor, target_project(current, project), {name: definition}).changes[0]


@router.delete("/pipelines/{name}", status_code=204)
def delete_pipeline(request: Request, current: Operator, name: Name, project: Project = "") -> None:
    """Delete a pipeline; an unfinished execution continues."""
    context_of(request).actions.pipelines.delete(current.actor, name, project=project, visible=current.visible)


@router.post(
    "/pipelines/{name}/trigger",
    status_code=201,
    responses={200: {"model": views.ExecutionRow, "description": "The idempotency key was used before"}},
)
def trigger_pipeline(
    request: Request,
    response: Response,
    current: Operator,
    name: Name,
    project: Project = "",
    force: Annotated[bool, Query(description="Train even if the data check finds too little new data.")] = False,
    idempotency_key: Annotated[str | None, Header(description="Identifies the request across retries.")] = None,
) -> views.ExecutionRow:
    """Start an execution; a repeated `Idempotency-Key` returns the earlier execution with status 200."""
    row, is_new = context_of(request).actions.pipelines.trigger(
        current.actor, name, project=project, visible=current.visible, idempotency_key=idempotency_key, force=force
    )
    response.status_code = 201 if is_new else 200
    return row


@router.post("/pipelines/{name}/cancel")
def cancel_execution(
    request: Request,
    current: Operator,
    name: Name,
    project: Project = "",
    number: Annotated[int | None, Query(ge=1, le=2**31 - 1, description="By default, the unfinished one.")] = None,
) -> views.ExecutionRow:
    """Cancel an execution, and stop its runs."""
    actions = context_of(request).actions
    return actions.pipelines.cancel(current.actor, name, project=project, visible=current.visible, number=number)


@router.post("/pipelines/{name}/suspend", status_code=204)
def suspend_pipeline(
    request: Request,
    current: Operator,
    name: Name,
    project: Project = "",
    reason: Annotated[str, Query(max_length=MAX_SOURCE)] = "",
) -> None:
    """Disable a pipeline's schedule and triggers."""
    actions = context_of(request).actions
    actions.pipelines.suspend(current.actor, name, project=project, visible=current.visible, reason=reason)


@router.post("/pipelines/{name}/resume", status_code=204)
def resume_pipeline(request: Request, current: Operator, name: Name, project: Project = "") -> None:
    """End a pipeline's suspension; its author stays the same."""
    context_of(request).actions.pipelines.resume(current.actor, name, project=project, visible=current.visible)


@router.get("/executions")
def list_executions(
    request: Request,
    current: Viewer,
    pipeline: Annotated[str, Query(max_length=63, description="Only this pipeline's.")] = "",
    project: Project = "",
    state: Annotated[str, Query(max_length=40, description="Such as `waiting_for_release`.")] = "",
    limit: Limit = 50,
    after: After = "",
) -> Page[views.ExecutionRow]:
    """List the executions of pipelines, newest first."""
    with context_of(request).store.read() as session:
        return views.executions(
            session, name=pipeline, project=project, state=state, limit=limit, after=after, visible=current.visible
        )


@router.get("/pipelines/{name}/executions/{number}")
def show_execution(
    request: Request, current: Viewer, name: Name, number: Number, project: Project = ""
) -> views.ExecutionDetail:
    """Get an execution with its snapshot of the definition, its data check and its gate's verdict."""
    with context_of(request).store.read() as session:
        return views.execution(session, name, number, project=project, visible=current.visible)
