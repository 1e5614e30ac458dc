"""API routes for a run's breakdown by site, its journal, and a query's result."""

from __future__ import annotations

from fastapi import APIRouter, Request

from fl.report.breakdown import Breakdown
from server.api.auth import Viewer
from server.api.context import context_of
from server.api.routes.runs import Name, visible_run
from server.views.page import find_run
from server.views.run import journal
from server.views.run import run_results as views

router = APIRouter(tags=["runs"])


@router.get("/runs/{name}/breakdown")
def show_breakdown(request: Request, current: Viewer, name: Name) -> Breakdown:
    """Get each site's outcome in each round, and the range of each metric over the sites."""
    return views.breakdown(context_of(request).home, visible_run(request, current, name)) or Breakdown()


@router.get("/runs/{name}/journal")
def _show_journal(request: Request, current: Viewer, name: Name) -> journal.JournalCopy:
    """Get the configuration and the events of a run file's journal, from which reports are made. It has no model."""
    return journal.copy_of(context_of(request).home, visible_run(request, current, name))


@router.get("/runs/{name}/result")
def show_result(request: Request, current: Viewer, name: Name) -> views.QueryResult:
    """Get the result of an analysis, or of a query with the models that it was about."""
    context = context_of(request)
    with context.store.read() as session:
        return views.query_result(session, context.home, find_run(session, name, current.visible), current.visible)
