"""The pages on the site's activity, results, datasets, policy and privacy budget, and the pause."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from fastapi import APIRouter, Request
from fastapi.responses import RedirectResponse, Response
from starlette.concurrency import run_in_threadpool

from edge.console import assumptions, page, views, worker
from edge.console.studies import decider
from edge.home import Home
from edge.owner.egress import site_pause
from fl.errors import FLError

router = APIRouter()


@router.get("/activity")
async def activity(request: Request) -> Response:
    """Show what runs now."""
    return await _show(request, "activity.html", views.activity, "The site's activity")


@router.post("/pause")
async def pause(request: Request) -> Response:
    """Pause the whole site."""
    return await _switch(request, site_pause.pause)


@router.post("/resume")
async def resume(request: Request) -> Response:
    """End the pause."""
    return await _switch(request, site_pause.resume)


async def _switch(request: Request, change: Callable[..., bool]) -> Response:
    home = page.home_of(request)
    async with request.app.state.form_lock:
        request.state.form.check(assumptions.of_pause(home))
        try:
            await run_in_threadpool(change, home, by=decider(request))  # the worker may be busy
        except FLError as err:
            return page.render_error(request, err)
    return RedirectResponse("/activity", 303)


@router.get("/results")
async def results(request: Request) -> Response:
    """Show how each federated model compares with the site's own."""
    return await _show(request, "results.html", views.results, "The results")


@router.get("/datasets")
async def datasets(request: Request) -> Response:
    """Show the datasets' declarations."""
    return await _show(request, "datasets.html", views.datasets, "The datasets")


@router.get("/policy")
async def policy(request: Request) -> Response:
    """Show the policy and its remaining risks."""
    return await _show(request, "policy.html", views.policy, "The policy")


@router.get("/privacy")
async def privacy(request: Request) -> Response:
    """Show the privacy budgets."""
    return await _show(request, "privacy.html", views.budgets, "The privacy budget")


async def _show(request: Request, template: str, view: Callable[[Home], dict[str, Any]], subject: str) -> Response:
    try:
        values = await worker.call(request, view, page.home_of(request))
    except FLError as err:
        return unavailable(request, subject, err)
    return page.render(request, template, **values)


def unavailable(request: Request, subject: str, error: FLError) -> Response:
    """Render a fault of the site, which its administrator must fix."""
    return page.render(request, "unavailable.html", status=503, subject=subject, error=error)
