"""API routes for forecasts of runs, and for their backtest."""

from __future__ import annotations

import time
from typing import Annotated, Any

from fastapi import APIRouter, Request
from pydantic import BaseModel, ConfigDict, Field

from fl.config.toml import parse_toml
from fl.errors import InputError
from fl.runfile import RunConfig
from fl.runfile.masking import with_default_masking
from server.actions.runs import only_project
from server.actions.users import check_project
from server.api.auth import Operator, Viewer
from server.api.context import context_of
from server.api.routes.runs import Limit, ProjectFilter, SiteLabels
from server.views.forecast import backtest, estimate
from server.views.forecast.result import Backtest, Forecast

router = APIRouter(tags=["runs"])


class ForecastRequest(BaseModel):
    """A run to forecast: a run file's text, or its tables."""

    model_config = ConfigDict(extra="forbid")

    file: Annotated[str, Field(max_length=1_000_000, description="The run file, TOML.")] = ""
    config: Annotated[dict[str, Any] | None, Field(description="The run file as JSON, instead of `file`.")] = None
    project: Annotated[str, Field(max_length=63, description="If omitted: the user's only project, or `default`.")] = ""
    sites: SiteLabels = {}
    start_s: Annotated[float, Field(ge=0, le=1e11, description="The start, Unix time; 0 for now.")] = 0


@router.post("/forecasts")
def forecast_run(request: Request, current: Operator, body: ForecastRequest) -> Forecast:
    """Forecast a run's duration, traffic, energy and cost from earlier runs, without starting it."""
    if bool(body.file) == (body.config is not None):
        raise InputError("a forecast needs exactly one of file and config", hint="file is the text of a run file")
    project = body.project or only_project(current.visible)
    current.check_project(check_project(project))
    config = RunConfig.from_dict(parse_toml(body.file, "the run file") if body.config is None else body.config)
    config = with_default_masking(config)
    context, now_s = context_of(request), time.time()
    context.actions.runs.check_site_count(config, project)
    with context.store.read() as session:
        return estimate.forecast(
            session,
            now_s,
            config,
            project=project,
            labels=body.sites,
            start_s=max(now_s, body.start_s),
            visible=current.visible,
            prices=context.prices,
        )


@router.get("/forecasts/backtest")
def backtest_forecasts(request: Request, current: Viewer, project: ProjectFilter = "", limit: Limit = 100) -> Backtest:
    """Compare the forecasts that were stored at the start of recent runs with their durations."""
    with context_of(request).store.read() as session:
        return backtest.backtest(session, visible=current.visible, project=project, limit=limit)
