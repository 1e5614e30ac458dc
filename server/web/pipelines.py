"""Dashboard pages for pipelines and their executions, and the forms that trigger, cancel, suspend and resume them."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from fl.report import formatting
from server.api.context import context_of
from server.settings.pipeline import MAX_SOURCE, PipelineConfig
from server.store.pipelines import EXECUTOR, HISTORY_LIMIT, UNFINISHED
from server.views import pipelines as views
from server.web import pipeline_status
from server.web.page import authenticate_form, authenticate_view, number, redirect_with_message, render

router = APIRouter()

Field = Annotated[str, Form(max_length=MAX_SOURCE)]
MAX_NUMBER = 2**31 - 1
PAGE_SIZE = 20
"""Rows in the table of executions; the charts show the whole history."""

_HELPERS: dict[str, Any] = {
    "states": pipeline_status.STATES,
    "status_of": pipeline_status.status,
    "reported": formatting.reported,
    "scheduler": EXECUTOR.who,
}


@router.get("/pipelines")
def list_pipelines(request: Request) -> Response:
    """Render the pipelines, those that need attention first."""
    current = authenticate_view(request)
    with context_of(request).store.read() as session:
        found = views.pipelines(session, visible=current.visible)
    rows = sorted(found, key=lambda row: {"bad": 0, "warn": 1}.get(pipeline_status.status(row)[0], 2))
    return render(request, "pipelines.html", current, rows=rows, **_HELPERS)


@router.get("/pipelines/{project}/{name}")
def show_pipeline(request: Request, project: str, name: str, before: str = "") -> Response:
    """Render a pipeline with its latest execution, its metrics over time and its history."""
    current = authenticate_view(request)
    limit = number(before, "before", least=1, most=MAX_NUMBER) if before else MAX_NUMBER
    scope: dict[str, Any] = {"project": project, "visible": current.visible}
    with context_of(request).store.read() as session:
        found = views.pipeline(session, name, **scope)
        history = views.executions(session, name=name, limit=HISTORY_LIMIT, **scope).items
        latest = views.execution(session, name, history[0].number, **scope) if history else None
    older = [row for row in history if row.number < limit]
    return render(
        request,
        "pipeline.html",
        current,
        row=found.row,
        definition=found.definition,
        stage_names=PipelineConfig.from_dict(found.definition).stages,
        latest=latest,
        stages=_stages(latest) if latest else (),
        unfinished=[row for row in history if row.state in UNFINISHED],
        charts=pipeline_status.metric_charts(history, found.definition.get("gate") or {}),
        executions=older[:PAGE_SIZE],
        has_older=len(older) > PAGE_SIZE,
        **_HELPERS,
    )


@router.get("/pipelines/{project}/{name}/{execution}")
def show_execution(request: Request, project: str, name: str, execution: str) -> Response:
    """Render an execution, even of a deleted pipeline."""
    current, wanted = authenticate_view(request), number(execution, "execution", least=1, most=MAX_NUMBER)
    scope: dict[str, Any] = {"project": project, "visible": current.visible}
    with context_of(request).store.read() as session:
        found = views.execution(session, name, wanted, **scope)
        is_deleted = views.find_pipeline(session, name, include_deleted=True, **scope).deleted_s is not None
    facts = {"execution": found, "stages": _stages(found), "is_deleted": is_deleted}
    return render(request, "execution.html", current, status=200, **facts, **_HELPERS)


@router.post("/pipelines/{project}/{name}/{verb}")
def change_pipeline(
    request: Request,
    project: str,
    name: str,
    verb: Literal["trigger", "cancel", "suspend", "resume"],
    csrf: Field = "",
    execution: Field = "",
    force: Field = "",
    reason: Field = "",
) -> Response:
    """Trigger, suspend or resume a pipeline, or cancel an execution.

    ``execution`` is the one that the page showed. A stale page therefore cannot cancel a newer execution, and a trigger
    form that is submitted twice starts only one.
    """
    current, actions = authenticate_form(request, csrf, role="operator"), context_of(request).actions.pipelines
    scope: dict[str, Any] = {"project": project, "visible": current.visible}
    path = f"/pipelines/{project}/{name}"
    if verb == "trigger":
        shown = number(execution, "execution", least=0, most=MAX_NUMBER)
        key = f"dashboard-after-{shown}" + "-forced" * bool(force)
        row, is_new = actions.trigger(current.actor, name, idempotency_key=key, force=bool(force), **scope)
        return redirect_with_message(path, f"Execution {row.number} {'has' if is_new else 'had already'} started.")
    if verb == "cancel":
        shown = number(execution, "execution", least=1, most=MAX_NUMBER)
        actions.cancel(current.actor, name, number=shown, **scope)
        return redirect_with_message(f"{path}/{shown}", f"Execution {shown} is cancelled.")
    if verb == "suspend":
        actions.suspend(current.actor, name, reason=reason.strip(), **scope)
        return redirect_with_message(path, f"Pipeline {name} is suspended.")
    actions.resume(current.actor, name, **scope)
    return redirect_with_message(path, f"Pipeline {name} is resumed.")


def _stages(found: views.ExecutionDetail) -> list[pipeline_status.Stage]:
    return pipeline_status.stages(PipelineConfig.from_dict(found.definition).stages, found.row)
