"""Dashboard pages for the model registry and the audit log."""

from __future__ import annotations

import time
from typing import Annotated

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from fl.errors import FLError
from fl.metrics import APPROXIMATE_AUROC, main_metric
from fl.report import formatting
from fl.report.render.view import sorted_metrics
from fl.web.forms import State
from server.api.context import context_of
from server.api.routes.models import check_alias
from server.store import audit
from server.store.database import Session
from server.views.model import model_card, releases
from server.views.model import models as views
from server.views.model.serving_status import PHASES, name_of
from server.web import form_states
from server.web.forms import OperatorForm
from server.web.page import authenticate_view, number, redirect_with_message, render
from server.web.releases import MAX_SITES, panel, worst_level

router = APIRouter()

Field = Annotated[str, Form(max_length=128)]


@router.get("/models")
def list_models(request: Request, run: str = "", after: str = "") -> Response:
    """Render the registered models, their aliases and their releases."""
    current = authenticate_view(request)
    with context_of(request).store.read() as session:
        found = views.models(session, context_of(request).home, run=run, after=after, visible=current.visible)
        aliases = views.aliases(session, visible=current.visible)
        moves = {
            (alias.project, alias.name): views.alias_history(
                session, alias.name, project=alias.project, visible=current.visible
            )
            for alias in aliases
        }
        now_s = time.time()
        released = [panel(serving, now_s) for serving in releases.serving(session, now_s, visible=current.visible)]
    facts = {"models": found, "aliases": aliases, "moves": moves, "run": run, "released": released, "phases": PHASES}
    return render(request, "models.html", current, status=200, key_metrics=key_metrics, **facts)


@router.get("/models/{reference}")
def show_model(request: Request, reference: str, project: str = "") -> Response:
    """Render the card of a model, by number or alias."""
    current, context = authenticate_view(request), context_of(request)
    with context.store.read() as session:
        card = model_card.card(session, context.home, reference, time.time(), project=project, visible=current.visible)
        aliases = views.aliases(session, visible=(card.model.project,))
    return render(
        request,
        "model.html",
        current,
        card=card,
        project_aliases=aliases,
        key_metrics=key_metrics(card.model),
        metric_names=sorted_metrics(name for values in card.model.metrics.values() for name in values),
        places={place: title for place, title in formatting.PLACES.items() if place in card.model.metrics},
        reported=formatting.reported,
        phases=PHASES,
        worst_level=worst_level,
        name_of=name_of,
        max_sites=MAX_SITES,
    )


def key_metrics(model: views.ModelRow) -> list[tuple[str, str]]:
    """Return a model's accuracy, AUROC, C-index, loss and ε, preferring evaluation at the sites, then at the centre."""
    found: dict[str, tuple[str, str]] = {}
    for place in ("sites", "centre", "training"):
        values = model.metrics.get(place, {})
        names = {"accuracy": main_metric("accuracy", values), "auroc": "auroc", "loss": main_metric("loss", values)}
        if "auroc" not in values:
            names["auroc"] = APPROXIMATE_AUROC
        names["c_index"] = "c_index"
        for kind, name in names.items():
            if name and name in values:
                label = formatting.labelled(name, is_training=place == "training" and not model.app)
                if model.local_tensors:
                    label = f"personalised {label}"
                found.setdefault(kind, (label, formatting.reported(name, values)))
    epsilon = model.app.epsilon if model.app else model.metrics.get("training", {}).get("epsilon")
    return [found[kind] for kind in sorted(found)] + ([] if epsilon is None else [("ε", f"{epsilon:.2f}")])


@router.post("/models/promote")
def promote(request: Request, form: OperatorForm, model: Field = "", name: Field = "") -> Response:
    """Point an alias at a model."""
    current, context = form.current, context_of(request)
    wanted = number(model, "model", least=1, most=2**31 - 1)

    def replaced_alias(session: Session) -> views.AliasRow | None:
        found = views.model(session, context.home, str(wanted), visible=current.visible)
        return views.find_alias(session, name, project=found.project)

    def state(session: Session) -> State:
        alias = replaced_alias(session)
        return form_states.promotion([alias] if alias else [])

    def act() -> Response:
        with context.store.read() as session:
            alias = replaced_alias(session)
        context.actions.models.set_alias(current.actor, name, wanted, expected=alias.model if alias else 0)
        return redirect_with_message("/models", f"Alias {name} was set to model {wanted}.")

    return form.apply(act, state=state)


@router.post("/models/roll-back")
def roll_back(request: Request, form: OperatorForm, name: Field = "", project: Field = "") -> Response:
    """Point an alias at its previous model."""
    current = form.current

    def state(session: Session) -> State:
        alias = views.find_alias(session, name, project=project, visible=current.visible)
        return form_states.rollback(alias) if alias else {}

    def act() -> Response:
        owner = check_alias(request, current, name, must_exist=True, project=project)
        context_of(request).actions.models.roll_back_alias(current.actor, name, owner)
        return redirect_with_message("/models", f"Alias {name} was rolled back.")

    return form.apply(act, state=state)


@router.get("/audit")
def show_audit(
    request: Request, who: str = "", action: str = "", subject: str = "", after: str = "", verify: str = ""
) -> Response:
    """Render the audit log; with ``verify``, also verify its hash chain."""
    current = authenticate_view(request, role="admin")
    verified: tuple[int, str] | None = None
    problem: FLError | None = None
    with context_of(request).store.read() as session:
        found = views.audit(session, who=who[:64], action=action[:64], subject=subject[:128], after=after)
        if verify:
            try:
                verified = audit.verify(audit.rows(session))
            except FLError as err:
                problem = err
    filters = {"who": who, "action": action, "subject": subject}
    return render(request, "audit.html", current, audit=found, holds=verified, problem=problem, asked=filters)
