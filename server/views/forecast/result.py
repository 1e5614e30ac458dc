"""The read models of forecasts, and the form in which a run stores them."""

from __future__ import annotations

import dataclasses

from pydantic import TypeAdapter, ValidationError

COVERAGE = 0.8
"""The fraction of runs whose duration should lie within their forecast's interval."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LimitingSite:
    """A site that delays the run or misses rounds."""

    site: str
    cause: str
    """``slow``, ``dropouts``, ``training_window`` or ``budget``."""
    delay_s: float
    """The expected time that the run spends waiting for this site."""
    missed_rounds: float
    """The expected number of rounds in which its training window or budget keeps it from being selected."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Estimate:
    """The expected duration and resource usage of a run."""

    duration_s: float
    """The median time from the start to the end of the run, without the time in the queue."""
    low_s: float
    """With ``high_s``, the 80 % prediction interval."""
    high_s: float
    is_lower_bound: bool = False
    """Whether a part of the run has never been timed, so that it may take longer than ``high_s``."""
    depends_on_calendar: bool = False
    """Whether a site has training windows or daily budgets, so that the start time matters."""
    up_bytes: int
    """This and ``down_bytes`` count updates and models, without protocol overhead."""
    down_bytes: int
    energy_j: float | None = None
    """GPU energy at the ``energy_sites`` sites that measure it; ``None`` if none does."""
    energy_sites: int = 0
    gpu_s: float | None = None
    """This and ``cpu_s`` are ``None`` if the earlier runs have no resource reports."""
    cpu_s: float | None = None
    cost: float | None = None
    """In ``currency``; ``None`` without prices, or if no amount that has a price is known."""
    currency: str = ""
    cost_note: str = ""
    """What ``cost`` covers, or why it is unknown; empty without prices."""
    limiting_sites: tuple[LimitingSite, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """The forecast for a run file."""

    start_s: float
    """The assumed start, as a Unix time."""
    rounds: int
    estimate: Estimate | None = None
    """``None`` if the history does not support one; ``reason`` then says why."""
    reason: str = ""
    num_sites: int = 0
    based_on: tuple[str, ...] = ()
    """The names of the earlier runs."""
    notes: tuple[str, ...] = ()
    """Assumptions and caveats."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StoredForecast:
    """The content of ``Run.forecast``."""

    initial: Forecast
    """The forecast at the run's start. It never changes, so that it can be backtested."""
    completes_s: float | None = None
    """The completion time according to the latest forecast, as a Unix time."""
    refreshed_s: float
    depends_on_calendar: bool = False
    """Whether ``completes_s`` is refreshed, because the pace of recent rounds says little about the rest."""

    def to_json(self) -> str:
        """Serialise the forecast."""
        return _STORED.dump_json(self).decode()


_STORED = TypeAdapter(StoredForecast)


def parse_stored(text: str | None) -> StoredForecast | None:
    """Parse ``Run.forecast``; ``None`` if it is empty or unreadable."""
    try:
        return _STORED.validate_json(text) if text else None
    except ValidationError:
        return None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ForecastOutcome:
    """A completed run, and the forecast that was stored at its start."""

    run: str
    forecast_s: float
    low_s: float
    high_s: float
    is_lower_bound: bool
    actual_s: float
    error: float
    """``forecast_s / actual_s - 1``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Backtest:
    """The accuracy of the duration forecasts of recent runs."""

    outcomes: tuple[ForecastOutcome, ...]
    """Newest first."""
    median_error: float | None
    """The median absolute relative error; ``None`` without outcomes."""
    num_within_interval: int
    num_without_estimate: int
    """Completed runs whose forecast had no estimate, for example for lack of history."""
    num_interrupted: int
    """Completed runs that are not compared, because they were paused, restarted or ended early."""
