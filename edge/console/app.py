"""Assembles the console's routes behind its guard."""

from __future__ import annotations

import asyncio

from fastapi import FastAPI, Response
from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException

from edge.console import egress, guard, page, pages, sign_in, studies
from edge.console.sessions import Sessions
from edge.console.worker import Workers
from edge.home import Home
from edge.site_file import ConsoleSettings
from fl.web import layout
from fl.web.answers import MemoryAnswers
from fl.web.drafts import MemoryDrafts
from fl.web.forms import StaleFormError
from fl.web.security import Security

ROUTERS = (sign_in.router, studies.router, pages.router, egress.router)
STATIC_FILES = {
    **layout.STYLES,
    "review.css": ("edge.owner.approvals", "review/review.css", "text/css"),
    "console.css": ("edge.console", "static/console.css", "text/css"),
}


def create(home: Home, settings: ConsoleSettings) -> FastAPI:
    """Return the console of a site."""
    app = FastAPI(openapi_url=None, redirect_slashes=False)
    app.state.home = home
    app.state.site_id = home.site().id
    app.state.settings = settings
    app.state.sessions = Sessions(home)
    app.state.failed_sign_ins = sign_in.FailureLog()
    app.state.workers = Workers()
    app.state.answers = MemoryAnswers()
    app.state.drafts = MemoryDrafts()
    app.state.form_lock = asyncio.Lock()  # for the actions that have no lock of their own
    app.state.assessments = {}
    for router in ROUTERS:
        app.include_router(router)
    app.get("/static/{name}")(_static_file)
    for refusal in (HTTPException, RequestValidationError):
        app.add_exception_handler(refusal, page.render_refusal)
    app.add_exception_handler(StaleFormError, page.render_stale)
    app.middleware("http")(guard.guard)
    # No HSTS: it would apply to every port of the name, such as a dashboard's on localhost.
    app.add_middleware(Security, is_secure=False)
    return app


def _static_file(name: str) -> Response:
    return layout.serve_static(name, STATIC_FILES)
