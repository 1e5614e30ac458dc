"""Dashboard pages for pipelines and their executions, and the forms that trigger, cancel, suspend and resume them."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from fl.report import formatting
from fl.web.forms import State
from server.api.context import context_of
from server.settings.pipeline import MAX_SOURCE, PipelineConfig
from server.store.database import Session
from server.store.pipelines import EXECUTOR, HISTORY_LIMIT, UNFINISHED
from server.views import pipelines as views
from server.web import form_states, pipeline_status
from server.web.forms import OperatorForm
from server.web.page import authenticate_view, number, redirect_with_message, render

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


@router.post("/pipelines/{project}/{name}/trigger")
def trigger_pipeline(request: Request, form: OperatorForm, project: str, name: str, force: Field = "") -> Response:
    """Start an execution."""
    scope: dict[str, Any] = {"project": project, "visible": form.current.visible}

    def act() -> Response:
        row, _ = context_of(request).actions.pipelines.trigger(form.current.actor, name, force=bool(force), **scope)
        return redirect_with_message(f"/pipelines/{project}/{name}", f"Execution {row.number} has started.")

    return form.apply(act, state=lambda session: form_states.trigger(views.pipeline(session, name, **scope).row))


@router.post("/pipelines/{project}/{name}/cancel")
def cancel_execution(request: Request, form: OperatorForm, project: str, name: str, execution: Field = "") -> Response:
    """Cancel an execution."""
    scope: dict[str, Any] = {"project": project, "visible": form.current.visible}
    wanted = number(execution, "execution", least=1, most=MAX_NUMBER)

    def state(session: Session) -> State:
        return form_states.cancellation(views.execution(session, name, wanted, **scope).row)

    def act() -> Response:
        context_of(request).actions.pipelines.cancel(form.current.actor, name, number=wanted, **scope)
        return redirect_with_message(f"/pipelines/{project}/{name}/{wanted}", f"Execution {wanted} is cancelled.")

    return form.apply(act, state=state)


@router.post("/pipelines/{project}/{name}/{verb}")
def change_suspension(
    request: Request,
    form: OperatorForm,
    project: str,
    name: str,
    verb: Literal["suspend", "resume"],
    reason: Field = "",
) -> Response:
    """Suspend or resume a pipeline."""
    scope: dict[str, Any] = {"project": project, "visible": form.current.visible}
    actions = context_of(request).actions.pipelines
    path = f"/pipelines/{project}/{name}"

    def act() -> Response:
        if verb == "suspend":
            actions.suspend(form.current.actor, name, reason=reason.strip(), **scope)
            return redirect_with_message(path, f"Pipeline {name} is suspended.")
        actions.resume(form.current.actor, name, **scope)
        return redirect_with_message(path, f"Pipeline {name} is resumed.")

    return form.apply(act, state=lambda session: form_states.suspension(views.pipeline(session, name, **scope).row))


def _stages(found: views.ExecutionDetail) -> list[pipeline_status.Stage]:
    return pipeline_status.stages(PipelineConfig.from_dict(found.definition).stages, found.row)
