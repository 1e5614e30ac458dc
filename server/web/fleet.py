"""Dashboard pages for sites: the fleet overview, one site's details, and its actions."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from fl.report import formatting
from server.api.context import context_of
from server.api.routes.sites import labels_from
from server.views import health
from server.views.model import releases
from server.views.site import fleet as views
from server.views.site import history
from server.views.usage import usage
from server.web import form_states
from server.web.forms import SiteOperatorForm
from server.web.history import fleet_section, percent, select_range, site_section
from server.web.page import authenticate_view, redirect_with_message, render
from server.web.releases import site_rows

router = APIRouter()

Text = Annotated[str, Form(max_length=500)]
MIB = 1 << 20
SITES = 200
"""Page size of the table of sites."""

LEVELS = {
    "bad": ("needs attention", "need attention"),
    "warn": ("has warnings", "have warnings"),
    "good": ("is healthy", "are healthy"),
    "idle": ("is inactive", "are inactive"),
}
"""Singular and plural label of each level."""
_TILES = {"good": "Healthy sites", "bad": "Unhealthy", "warn": "With warnings", "idle": "Inactive"}
_DONE = {
    "approve": "is approved",
    "refuse": "is refused",
    "quarantine": "is in quarantine",
    "release": "is released from quarantine",
    "revoke": "is revoked",
}
_MAX_PROBLEMS = 5
"""Number of problems that are shown without a click, so that the sites start on the first screen."""


@router.get("/")
def show_fleet(request: Request, text: str = "", state: str = "", label: str = "", after: str = "") -> Response:
    """Render the fleet overview."""
    current, context = authenticate_view(request), context_of(request)
    labels = labels_from(label.split())
    with context.store.read() as session:
        now_s = time.time()
        found = views.fleet(
            session,
            now_s,
            text=text[:128],
            state=state[:16],
            labels=labels,
            limit=SITES,
            after=after[:63],
            visible=current.visible,
        )
        overview = health.status(
            session,
            now_s,
            visible=current.visible,
            weights=context.weights,
            home=context.home,
            token_owners=current.token_owners,
        )
        selection = select_range(request.query_params, now_s)
        recorded = history.history(session, now_s, selection.span, visible=current.visible)
    return render(
        request,
        "fleet.html",
        current,
        fleet=found,
        overview=overview,
        filters={"text": text, "state": state, "label": label},
        selection=selection,
        history=fleet_section(recorded),
        least_available=recorded.least_available,
        percent=percent,
        levels=LEVELS,
        tiles=_TILES,
        max_problems=_MAX_PROBLEMS,
    )


@router.get("/sites/{site}")
def show_site(request: Request, site: str) -> Response:
    """Render a site's details."""
    current, context = authenticate_view(request), context_of(request)
    with context.store.read() as session:
        found = views.site(session, time.time(), site, visible=current.visible)
        used = usage(session, by="site", site=site, prices=context.prices, visible=current.visible)
        served = site_rows(releases.serving(session, time.time(), site=site, visible=current.visible), time.time())
        selection = select_range(request.query_params, now_s := time.time())
        recorded = history.site_history(session, now_s, site, selection.span)
    facts = list(_format_facts(found.facts))
    return render(
        request,
        "site.html",
        current,
        site=found,
        facts=facts,
        served=served,
        used=used[0].amount if used else None,
        selection=selection,
        history=site_section(recorded),
    )


@router.post("/sites/{site}/{change}")
def change_site(
    request: Request,
    form: SiteOperatorForm,
    site: str,
    change: Literal["approve", "refuse", "quarantine", "release", "revoke"],
    reason: Text = "",
    fingerprint: Text = "",
) -> Response:
    """Approve, reject, quarantine, release or revoke a site."""
    actor = form.current.actor
    actions = context_of(request).actions.sites

    def act() -> Response:
        match change:
            case "approve":
                actions.approve(actor, site, fingerprint)
            case "refuse":
                actions.refuse(actor, site, reason)
            case "quarantine":
                actions.quarantine(actor, site, reason)
            case "release":
                actions.release(actor, site)
            case "revoke":
                actions.revoke(actor, site, reason)
        return redirect_with_message(f"/sites/{site}", f"Site {site} {_DONE[change]}.")

    return form.apply(act, state=lambda session: form_states.admission(views.site(session, time.time(), site)))


def _format_facts(facts: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Format a site's probe facts for display. They are untrusted, so empty and non-scalar values are omitted."""
    for name, value in facts.items():
        if name.endswith("_mib") and isinstance(value, (int, float)) and not isinstance(value, bool):
            yield name.removesuffix("_mib").replace("_", " "), formatting.size(value * MIB)
        elif isinstance(value, bool):
            yield name.replace("_", " "), "yes" if value else "no"
        elif isinstance(value, (str, int, float)) and value != "":
            yield name.replace("_", " "), str(value)
