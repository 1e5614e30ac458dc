"""Dashboard routes that confirm and carry out the deletion of a run or a model."""

from __future__ import annotations

import functools

from fastapi import APIRouter, Request
from fastapi.responses import Response

from fl.console import human_bytes
from server.api.context import context_of
from server.api.routes.retention import ModelNumber, RunName
from server.views.page import find_run
from server.web import form_states
from server.web.forms import OperatorForm
from server.web.page import authenticate_view, redirect_with_message, render

router = APIRouter()


@router.get("/runs/{name}/delete")
def confirm_run(request: Request, name: RunName) -> Response:
    """Render what deleting a run removes and keeps."""
    current, context = authenticate_view(request, role="operator"), context_of(request)
    with context.store.read() as session:
        find_run(session, name, current.visible)  # says when and by whom a deleted run was deleted
    deletion = context.actions.retention.delete_run(current.actor, name, dry_run=True, visible=current.visible)
    return render(request, "delete.html", current, deletion=deletion, freed=human_bytes(deletion.freed_bytes))


@router.post("/runs/{name}/delete")
def delete_run(request: Request, form: OperatorForm, name: RunName) -> Response:
    """Delete a run."""
    current = form.current
    delete = functools.partial(
        context_of(request).actions.retention.delete_run, current.actor, name, visible=current.visible
    )

    def act() -> Response:
        deletion = delete()
        return redirect_with_message("/runs", f"Run {deletion.name} is deleted.")

    return form.apply(act, state=lambda _: form_states.deletion(delete(dry_run=True)))


@router.get("/models/{number}/delete")
def confirm_model(request: Request, number: ModelNumber) -> Response:
    """Render what deleting a model removes."""
    current = authenticate_view(request, role="operator")
    actions = context_of(request).actions.retention
    deletion = actions.delete_model(current.actor, number, dry_run=True, visible=current.visible)
    return render(request, "delete.html", current, deletion=deletion, freed=human_bytes(deletion.freed_bytes))


@router.post("/models/{number}/delete")
def delete_model(request: Request, form: OperatorForm, number: ModelNumber) -> Response:
    """Delete a model."""
    current = form.current

    def act() -> Response:
        context_of(request).actions.retention.delete_model(current.actor, number, visible=current.visible)
        return redirect_with_message("/models", f"Model {number} is deleted.")

    return form.apply(act)
