"""The forecast methods of ``Client``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Unpack

from server.client._connection import OptionalConnection, _adapter
from server.client._parameters import ForecastFields
from server.client._submission import portable
from server.client.errors import translated_errors

if TYPE_CHECKING:
    from server.views.forecast.result import Backtest, Forecast


class ForecastMethods(OptionalConnection):
    """Forecasts of runs."""

    def forecast(self, **wanted: Unpack[ForecastFields]) -> Forecast:
        """Forecast a run without starting it; keyword arguments are the body of ``POST /forecasts``."""
        from server.views.forecast.result import Forecast

        with self._needs_route("forecast runs"):
            body = self._change("POST", "/forecasts", portable(wanted))
        with translated_errors(getattr(self, "url", "the centre")):
            forecast: Forecast = _adapter(Forecast).validate_python(body)
        return forecast

    def backtest(self, *, project: str = "", limit: int = 100) -> Backtest:
        """Compare the forecasts of the newest completed runs with their durations."""
        from server.views.forecast.result import Backtest

        with self._needs_route("forecast runs"):
            return self._get(Backtest, "/forecasts/backtest", project=project, limit=limit)
