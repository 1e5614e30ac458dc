"""Compares the forecasts that were stored at the start of runs with their actual durations."""

from __future__ import annotations

import math
import statistics

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.store.tables import Run
from server.views.forecast.result import Backtest, ForecastOutcome, parse_stored
from server.views.page import Visible, restrict
from server.views.rows import from_row


def backtest(
    session: Session, *, visible: Visible = None, project: str = "", limit: int = 100, before_s: float = math.inf
) -> Backtest:
    """Return the accuracy of the forecasts of the newest completed runs.

    Args:
        session: A read transaction.
        visible: Projects whose runs are included.
        project: Only this project's runs.
        limit: Maximum number of runs.
        before_s: Only runs that had completed at this Unix time.
    """
    is_whole = (Run.lives == 1) & (Run.rounds_done == Run.rounds_wanted)
    query = select(Run.name, Run.forecast, Run.finished_s, is_whole)
    query = query.where(Run.state == "completed", Run.forecast.is_not(None), Run.finished_s <= min(before_s, 1e18))
    if project:
        query = query.where(Run.project == project)
    outcomes, num_without_estimate, num_interrupted = [], 0, 0
    for name, text, finished_s, ran_through in session.execute(
        restrict(query, visible).order_by(Run.number.desc()).limit(limit)
    ):
        stored = parse_stored(text)
        if stored is None or (estimate := stored.initial.estimate) is None:
            num_without_estimate += 1
        elif not ran_through or (actual_s := (finished_s or 0.0) - stored.initial.start_s) <= 0:
            num_interrupted += 1
        else:
            forecast_s, error = estimate.duration_s, estimate.duration_s / actual_s - 1
            outcomes.append(
                from_row(ForecastOutcome, estimate, run=name, forecast_s=forecast_s, actual_s=actual_s, error=error)
            )
    return Backtest(
        outcomes=tuple(outcomes),
        median_error=statistics.median(abs(outcome.error) for outcome in outcomes) if outcomes else None,
        num_within_interval=sum(it.low_s <= it.actual_s <= it.high_s for it in outcomes),
        num_without_estimate=num_without_estimate,
        num_interrupted=num_interrupted,
    )
