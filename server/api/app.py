"""Builds the FastAPI application from its routers and middleware. Called by the control plane process."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fastapi import FastAPI, Request
from fastapi.responses import PlainTextResponse

from fl import __version__
from fl.report.prices import NO_PRICES, Prices
from server.api import errors, flower_control, metrics, oidc, revision, run_output
from server.api.context import Context, context_of
from server.api.limits import Limit
from server.api.routes import (
    admin,
    apps,
    erasure,
    events,
    fleet,
    forecasts,
    history,
    membership,
    models,
    pipelines,
    releases,
    retention,
    run_files,
    run_results,
    runs,
    sites,
    status,
    uploaded_files,
    users,
)
from server.api.security import Security
from server.events.hub import EventHub
from server.home import Home
from server.settings.access import AccessConfig, OidcConfig
from server.store import Store

if TYPE_CHECKING:
    from server.actions import Actions

PREFIX = "/api/v1"
DESCRIPTION = """\
Programmatic access to everything in the dashboard. Authenticate with `Authorization: Bearer TOKEN`; create a token
with `fl server user token NAME`. Lists are paginated: pass `next` as `after`.
Errors are `application/problem+json` with
`detail` (the cause) and `hint` (the fix). Timestamps are Unix times, sizes are bytes, and a field's suffix is its unit.
"""


def create_app(
    *,
    home: Home,
    store: Store,
    actions: Actions,
    live: EventHub,
    access: AccessConfig | None = None,
    oidc_config: OidcConfig | None = None,
    prices: Prices = NO_PRICES,
    weights: Mapping[str, float] | None = None,
    public_url: str = "",
    is_secure: bool = True,
    local_token: str = "",
    log: run_output.Reader | None = None,
) -> FastAPI:
    """Create the application, without the dashboard's pages.

    Args:
        home: The centre's state directory.
        store: The centre's database.
        actions: Performs all changes.
        live: Source of server-sent events.
        access: Authentication settings and rate limits.
        oidc_config: The identity provider, if any.
        prices: Prices of energy and compute time.
        weights: Each project's fair-share weight in the queue.
        public_url: External URL of the control plane.
        is_secure: Whether it is served over HTTPS.
        local_token: SHA-256 of the local operator's token (``server.actions.users.digest``); empty for none.
        log: Reads run logs; defaults to reading from the local SuperLink.

    Raises:
        ConfigError: If a secret's file cannot be used.
    """
    access = access or AccessConfig()
    app = FastAPI(
        title="fedfleet",
        version=__version__,
        description=DESCRIPTION,
        openapi_url=f"{PREFIX}/openapi.json",
        docs_url=None,  # Swagger UI and ReDoc load scripts from a CDN
        redoc_url=None,
        generate_unique_id_function=lambda route: route.name,
        responses={
            "4XX": {"description": "Request rejected: problem+json", "content": {errors.MEDIA_TYPE: {}}},
            503: {"description": "The store or SuperLink is unavailable", "content": {errors.MEDIA_TYPE: {}}},
        },
    )
    app.state.context = Context(
        home=home,
        store=store,
        actions=actions,
        live=live,
        access=access,
        oidc=oidc_config,
        prices=prices,
        weights=weights or {},
        public_url=public_url.rstrip("/"),
        is_secure=is_secure,
        local_token=local_token,
        log=log or functools.partial(run_output.read, home),
        sign_ins=Limit(access.sign_ins_per_minute),
        writes=Limit(access.writes_per_minute),
    )
    errors.install(app)
    for part in (
        status,
        runs,
        run_results,
        run_files,
        uploaded_files,
        forecasts,
        apps,
        sites,
        membership,
        fleet,
        history,
        models,
        releases,
        pipelines,
        retention,
        erasure,
        users,
        admin,
        events,
    ):
        app.include_router(part.router, prefix=PREFIX)
    app.include_router(flower_control.router)
    metrics.install(app)
    if oidc_config is not None:
        oidc.install(app, oidc_config)
    app.add_api_route("/healthz", _health, include_in_schema=False)
    app.add_api_route("/livez", _liveness, include_in_schema=False)
    app.add_middleware(revision.CheckRevision)
    app.add_middleware(Security, is_secure=is_secure)
    app.add_middleware(revision.StateRevision)
    return app


async def _liveness() -> PlainTextResponse:
    """Liveness check. It runs on the event loop, so it responds even if all worker threads wait for the store."""
    return PlainTextResponse("ok\n")


def _health(request: Request) -> PlainTextResponse:
    """Health check: 200 if the store is reachable, otherwise 503."""
    with context_of(request).store.read() as session:
        session.connection()
    return PlainTextResponse("ok\n")
