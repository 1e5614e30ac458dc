"""The forecast methods of ``Client``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Unpack

from server.client.connection import Connection
from server.client.parameters import ForecastFields

if TYPE_CHECKING:
    from server.views.forecast.result import Backtest, Forecast


class ForecastMethods(Connection):
    """Forecasts of runs."""

    def forecast(self, **wanted: Unpack[ForecastFields]) -> Forecast:
        """Forecast a run without starting it; keyword arguments are the body of ``POST /forecasts``."""
        from server.views.forecast.result import Forecast

        return self._request(Forecast, "POST", "/forecasts", json=wanted)

    def backtest(self, *, project: str = "", limit: int = 100) -> Backtest:
        """Compare the forecasts of the newest completed runs with their durations."""
        from server.views.forecast.result import Backtest

        return self._get(Backtest, "/forecasts/backtest", project=project, limit=limit)
