"""The dashboard: server-rendered pages, with a small script for live updates. ``install`` lists the modules of routes.

Start at ``page`` and ``forms``, which the routes share. Without JavaScript every page and button still works, but pages
do not update. Pages read the same views as the API and make changes through the same ``Actions``. Styles and charts
come from the HTML report (``fl.report``).
"""

from __future__ import annotations

from fastapi import FastAPI

from server.web import (
    admin,
    compare,
    fleet,
    flower_cli,
    models,
    page,
    pipelines,
    releases,
    retention,
    run,
    runs,
    sign_in,
)


def install(app: FastAPI) -> None:
    """Add the pages and static files to an application from ``server.api.app.create_app``."""
    for part in (fleet, retention, runs, compare, run, pipelines, models, releases, flower_cli, admin, sign_in):
        app.include_router(part.router, include_in_schema=False)
    app.add_api_route("/static/{name}", page.serve, include_in_schema=False)
    app.state.error_page = page.error_page
