"""Stores the forecast of each run that starts. It has its own thread, so that it cannot delay or stop a run."""

from __future__ import annotations

import dataclasses
import logging
import threading
import time

from sqlalchemy import bindparam, func, select, update
from sqlalchemy.orm import Session

from fl.errors import FLError
from fl.report.prices import NO_PRICES, Prices
from fl.runfile import RunConfig
from fl.system.files import state_directory
from server.store import Store
from server.store.tables import Round, Run, Use
from server.views.forecast import availability
from server.views.forecast.estimate import forecast
from server.views.forecast.history import started_s
from server.views.forecast.result import Forecast, StoredForecast, parse_stored

log = logging.getLogger(__name__)

POLL_S = 2.0
MAX_DELAY_S = 300.0
"""A run that started earlier gets no forecast, because the sites' reports are no longer those of its start."""
REFRESH_S = 300.0
"""How often the rest of a run is forecast again, if it depends on training windows or budgets."""
RECENT_USES = 200

_NEWEST_USE = select(func.max(Use.number))
_RECENT_RUNS = select(Use.run).where(Use.number > bindparam("after"), Use.from_s > bindparam("since_s"))
_WITHOUT_FORECAST = (
    select(Run)
    .where(Run.number.in_(_RECENT_RUNS), Run.forecast.is_(None), ~Run.is_app, Run.category == "training")
    .order_by(Run.number)
)
_FORECASTS = select(Run.number, Run.forecast).where(Run.state.in_(("running", "queued")), Run.forecast.is_not(None))


class ForecastRecorder:
    """Writes ``Run.forecast``. Every member of a project can read it, so it uses only that project's history."""

    def __init__(self, store: Store, prices: Prices = NO_PRICES) -> None:
        self._store, self._prices = store, prices

    def run(self, ended: threading.Event) -> None:
        """Record forecasts until ``ended`` is set."""
        while not ended.wait(POLL_S):
            try:
                self.tick(time.time())
            except FLError as err:  # the run controller reports an unavailable store
                log.debug("could not store forecasts: %s", err.message)
            except Exception:
                log.exception("unexpected error while storing forecasts; continuing")

    def tick(self, now_s: float) -> None:
        """Forecast the runs that have just started, and refresh those that are due."""
        with self._store.read() as session:
            due = _started(session, now_s) + _stale(session, now_s)
        for number in due:
            with self._store.read() as session:
                stored = self._updated(session, session.get_one(Run, number), now_s)
            with self._store.write() as session:
                session.execute(update(Run).where(Run.number == number).values(forecast=stored.to_json()))

    def _updated(self, session: Session, run: Run, now_s: float) -> StoredForecast:
        stored = parse_stored(run.forecast)
        if stored is None:
            known_s = start_s = started_s(session, run)
        else:  # the open round is simulated from its beginning
            is_open = (Round.run == run.number) & (Round.number == run.rounds_done + 1)
            opened_s = session.scalar(select(Round.opened_s).where(is_open)) if run.state == "running" else None
            known_s, start_s = now_s, max(opened_s, run.changed_s) if opened_s else now_s
        try:
            config = RunConfig.from_dict(state_directory.expand(run.run_file))
            latest = forecast(
                session,
                known_s,
                config,
                project=run.project,
                start_s=start_s,
                rounds_done=run.rounds_done if stored else 0,
                visible=(run.project,),
                prices=self._prices,
            )
            if latest.estimate:
                has_calendar = latest.estimate.depends_on_calendar
            else:
                has_calendar = any(
                    it.has_calendar for it in availability.candidates(session, now_s, config, run.project, {})
                )
        except Exception:  # stored as a forecast without an estimate, so that it is not retried at every tick
            log.exception("could not forecast run %s", run.name)
            latest = Forecast(start_s=start_s, rounds=run.rounds_wanted, reason="the forecast failed")
            has_calendar = False
        return dataclasses.replace(
            stored or StoredForecast(initial=latest, refreshed_s=now_s),
            completes_s=start_s + latest.estimate.duration_s if latest.estimate else None,
            refreshed_s=now_s,
            depends_on_calendar=has_calendar,
        )


def _started(session: Session, now_s: float) -> list[int]:
    newest = session.scalar(_NEWEST_USE) or 0
    runs = session.scalars(_WITHOUT_FORECAST, {"after": newest - RECENT_USES, "since_s": now_s - MAX_DELAY_S}).all()
    return [run.number for run in runs if started_s(session, run) > now_s - MAX_DELAY_S]


def _stale(session: Session, now_s: float) -> list[int]:
    found = ((number, parse_stored(text)) for number, text in session.execute(_FORECASTS))
    return [
        number for number, it in found if it and it.depends_on_calendar and abs(now_s - it.refreshed_s) >= REFRESH_S
    ]
