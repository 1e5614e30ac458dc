"""The error of duration forecasts against "previous mean round time × rounds", and their speed at a large centre.

python -m benchmarks.forecast [tuning] [held_out] [deployed] [speed] [--quick] [--json]

``cases.py`` lists the runs. Each forecast is the one that the centre stores when the run starts. ``deployed`` starts a
real federation of three sites and needs a quiet machine; with ``--quick`` it executes the tuning runs instead.
``FEDFLEET_FORECAST_JOURNALS`` names a directory in which simulations are kept for the next time.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from sqlalchemy import insert

from benchmarks.forecast import cases, history
from benchmarks.support.report import Row, main
from fl.errors import RunError
from fl.link.report import SiteReport
from fl.runfile import RunConfig
from server.store import Store
from server.store.tables import Round, RoundReply, Run, Site
from server.views.forecast.backtest import backtest
from server.views.forecast.estimate import forecast
from server.views.forecast.recorder import ForecastRecorder
from server.views.forecast.result import ForecastOutcome

MAX_ERROR = 0.2
MAX_SECONDS = 10.0
BETWEEN_RUNS_S = 8 * 7 * 86_400.0
"""Whole weeks, so that every simulation starts on a Monday, and longer than any of them."""


@dataclasses.dataclass(frozen=True)
class Result:
    """A run that had a predecessor. A run without an estimate counts as an infinite error."""

    fleet: str
    error: float
    baseline_error: float
    is_within_interval: bool


def tuning(quick: bool) -> Iterable[Row]:
    """The simulated runs on which the forecast was developed."""
    return _rows("tuning", [it for fleet in cases.TUNING[: 1 if quick else None] for it in _simulated(fleet)])


def held_out(quick: bool) -> Iterable[Row]:
    """The simulated runs that were not used for development."""
    return _rows("held_out", [it for fleet in cases.HELD_OUT[: 1 if quick else None] for it in _simulated(fleet)])


def deployed(quick: bool) -> Iterable[Row]:
    """Runs on a real federation on this machine."""
    from tests.support.real_centre import RealCentre

    fleet, rounds = cases.DEPLOYED_TUNING if quick else cases.DEPLOYED_HELD_OUT, {}
    with tempfile.TemporaryDirectory() as folder:
        centre = RealCentre(Path(folder), sites=3)
        try:
            with centre.client() as client, contextlib.closing(centre.home.open_store()) as store:
                centre.wait(lambda: _num_reporting(store) == 3, "the sites")
                for settings in fleet.runs():
                    name = client.start_run(config={"secagg": False} | _tables(settings))
                    rounds[name] = settings["run.rounds"]
                    centre.wait(lambda name=name: client.run_state(name).state == "completed", "the run")
                centre.wait(lambda: len(_stored(store)[0]) == len(rounds), "the last forecast")
                durations_s, outcomes = _stored(store)
        finally:
            centre.end()
    return _rows("deployed", list(_results(fleet, rounds, durations_s, outcomes)))


def speed(quick: bool) -> Iterable[Row]:
    """Forecast a run of 1,000 rounds at a centre with 10,000 sites and 5,000 runs; a tenth with ``--quick``."""
    num_sites, num_runs = (1_000, 500) if quick else (10_000, 5_000)
    config = RunConfig.from_dict({"task": {"name": "digits"}, "run": {"rounds": 1000}})
    for has_calendar in (False, True):
        with tempfile.TemporaryDirectory() as folder, contextlib.closing(Store(Path(folder, "store.db"))) as store:
            now_s = time.time()
            _fill(store, config, now_s, num_sites, num_runs, has_calendar=has_calendar)
            with store.read() as session:
                started_s = time.process_time()
                assert forecast(session, now_s, config).estimate
                seconds = time.process_time() - started_s
        name = "forecast_cpu_s" + "_with_windows_and_budgets" * has_calendar
        yield Row(name, seconds, "s", "", "", f"< {MAX_SECONDS:g}", seconds < MAX_SECONDS)


def _simulated(fleet: cases.Fleet) -> Iterator[Result]:
    from simulations.run import simulate
    from simulations.scenario import Scenario, shipped_file
    from simulations.world.clock import START_TIME_S

    logging.disable(logging.WARNING)
    shipped, rounds = Scenario.from_file(shipped_file(fleet.scenario)).unswept(), {}
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Store(Path(folder, "store.db"))) as store:
        journals = Path(os.environ.get("FEDFLEET_FORECAST_JOURNALS", folder))
        for index, settings in enumerate(fleet.runs()):
            name, scenario = f"{fleet.name}-{index}", shipped.changed({**settings, "engine.mode": "sequential"})
            start_s = START_TIME_S + index * BETWEEN_RUNS_S
            history.enrol(store, scenario, start_s, index * BETWEEN_RUNS_S)
            number = history.start(store, name, scenario.config, start_s)
            ForecastRecorder(store).tick(start_s)
            try:
                simulate(scenario, journals / name)
                rounds[name] = scenario.config.run.rounds
            except RunError as err:
                print(f"{name} failed, so it has no duration: {err.message}", file=sys.stderr)
            history.complete(store, number, journals / name, start_s)
        yield from _results(fleet, rounds, *_stored(store))


def _num_reporting(store: Store) -> int:
    with store.read() as session:
        return session.query(Site).where(Site.report != "").count()


def _stored(store: Store) -> tuple[dict[str, float], dict[str, ForecastOutcome]]:
    """Return the durations of the finished runs that have a forecast, and the backtest's outcomes."""
    with store.read() as session:
        runs = session.query(Run).where(Run.forecast.is_not(None)).all()
        starts_s = {run.name: json.loads(run.forecast or "")["initial"]["start_s"] for run in runs}
        durations_s = {run.name: run.finished_s - starts_s[run.name] for run in runs if run.finished_s}
        return durations_s, {outcome.run: outcome for outcome in backtest(session).outcomes}


def _results(
    fleet: cases.Fleet, rounds: dict[str, int], durations_s: dict[str, float], outcomes: dict[str, ForecastOutcome]
) -> Iterator[Result]:
    for previous, name in zip(rounds, list(rounds)[1:], strict=False):
        baseline_error = durations_s[previous] / rounds[previous] * rounds[name] / durations_s[name] - 1
        outcome = outcomes.get(name)
        error = outcome.error if outcome else float("inf")
        is_within = outcome is not None and outcome.low_s <= outcome.actual_s <= outcome.high_s
        print(f"{name}: {durations_s[name]:.1f} s, error {error:+.0%}, baseline {baseline_error:+.0%}", file=sys.stderr)
        yield Result(fleet.name, abs(error), abs(baseline_error), is_within)


def _rows(name: str, results: Sequence[Result]) -> Iterator[Row]:
    fleets = list(dict.fromkeys(result.fleet for result in results))
    groups = {f"{name}, {fleet}": [it for it in results if it.fleet == fleet] for fleet in fleets if len(fleets) > 1}
    for label, group in {name: results, **groups}.items():
        error, baseline = (statistics.median(getattr(it, key) for it in group) for key in ("error", "baseline_error"))
        worst, baseline_worst = max(it.error for it in group), max(it.baseline_error for it in group)
        within = sum(it.is_within_interval for it in group)
        yield Row(
            f"median error, {label}",
            100 * error,
            "%",
            f"{baseline:.1%}, worst {baseline_worst:.0%}",
            f"worst {worst:.0%}, {within} of {len(group)} in the interval",
            f"≤ {MAX_ERROR:.0%} and half the baseline",
            error <= min(MAX_ERROR, baseline / 2),
        )


def _tables(settings: dict[str, Any]) -> dict[str, Any]:
    tables: dict[str, Any] = {}
    for key, value in settings.items():
        table, name = key.split(".")
        tables.setdefault(table, {})[name] = value
    return tables


def _fill(store: Store, config: RunConfig, now_s: float, num_sites: int, num_runs: int, *, has_calendar: bool) -> None:
    """Add sites and runs. The last two runs have five rounds of all sites, which is more than a forecast reads."""
    draw, ids, day_s = random.Random(1), [f"site-{number}" for number in range(num_sites)], 86_400.0

    def report() -> str:
        opens_s = now_s - draw.uniform(0, day_s)
        hours = tuple((opens_s + day * day_s, opens_s + (day + 0.5) * day_s) for day in range(9))
        return (
            SiteReport(hours=hours, bytes_left=10**8, bytes_per_day=1e8) if has_calendar else SiteReport()
        ).to_json()

    site = {"state": "active", "created_s": 0.0, "changed_s": 0.0, "seen_s": now_s}
    run = {"title": "", "project": "default", "priority": 0, "kind": "run", "state": "completed", "submitted_by": ""}
    run |= {"config": json.dumps(config.to_dict()), "submitted_s": 0, "start_s": 0, "changed_s": 0, "rounds_done": 5}
    entry = {"state": "committed", "attempts": 1, "quorum": 1} | dict.fromkeys(
        ("online", "cohort", "wanted"), num_sites
    )
    reply = {"attempt": 1, "outcome": "landed", "at_s": 0.0, "size_bytes": 10**6, "report": '{"wall_s": 50}'}
    with store.write() as session:
        session.execute(insert(Site), [{**site, "id": name, "report": report()} for name in ids])
        session.execute(insert(Run), [{**run, "name": f"run-{number}"} for number in range(num_runs)])
        for number, index in ((number, index) for number in (num_runs - 1, num_runs) for index in range(1, 6)):
            times = {"opened_s": 300.0 * index, "closed_s": 300.0 * index + 120, "committed_s": 300.0 * index + 121}
            session.add(Round(run=number, number=index, **entry, **times))
            for phase in ("train", "evaluate"):
                keys = {**reply, "run": number, "round": index, "phase": phase}
                session.execute(
                    insert(RoundReply), [{**keys, "site": it, "waited_s": draw.uniform(60, 120)} for it in ids]
                )


if __name__ == "__main__":
    main(__doc__ or "", [tuning, held_out, deployed, speed])
