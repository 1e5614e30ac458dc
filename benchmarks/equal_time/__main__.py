"""Gain of ``round.work = "equal_time"``: simulated hours until ``slow-hospitals`` reaches its target accuracy.

python -m benchmarks.equal_time [--quick] [--json] [NAME …]
"""

from __future__ import annotations

import math
import statistics
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.support.report import Row, main
from fl.config.toml import read_toml
from simulations import Scenario, simulate
from simulations.progress_line import Progress
from tests.support import peers

SCENARIO = Path(__file__).parents[2] / "simulations/scenarios/slow-hospitals.toml"
ACCURACY, RATIO = 0.85, 0.6


def slow_hospitals(quick: bool) -> Iterator[Row]:
    """Compare with equal epochs, both when rounds wait for every site and when they drop stragglers."""
    seeds = range(1 if quick else 5)
    for name, more in (("equal_time_ratio", 0.0), ("equal_time_ratio_over_selected", 0.5)):
        epochs, equal = (
            statistics.mean(_hours(_scenario(seed, 30, over_selection=more, work=work)) for seed in seeds)
            for work in ("epochs", "equal_time")
        )
        ratio, baseline = equal / epochs, f"{epochs:.2f} h with equal epochs"
        yield Row(name, ratio, "times", baseline, f"{equal:.2f} h here", f"≤ {RATIO}", ratio <= RATIO)


def fedcompass(quick: bool) -> Iterator[Row]:
    """Compare with APPFL's asynchronous FedCompass on ten sites, using the best of three ranges of local steps."""
    peers.make_importable("appfl")
    from benchmarks.equal_time.fedcompass import hours

    def scenarios(first: int) -> list[Scenario]:  # all ten are asked
        keys = {"cohort": first, "over_selection": 10 / first - 1, "min_online": 10, "work": "equal_time"}
        return [_scenario(seed, 10, **keys) for seed in range(1 if quick else 3)]

    theirs, steps = min(
        (statistics.mean(hours(scenario, ACCURACY, steps) for scenario in scenarios(10)), steps)
        for steps in ((20, 100), (6, 30), (1, 30))
    )
    baseline = f"{theirs:.3f} h FedCompass, {steps[0]} to {steps[1]} steps"
    for first in (10, 5):
        ours = statistics.mean(map(_hours, scenarios(first)))
        here = f"{ours:.3f} h where a round takes the first {first} updates"
        yield Row(f"fedcompass_ratio_{first}", ours / theirs, "times", baseline, here, "≤ 1", ours <= theirs)


def _scenario(seed: int, sites: int, **round_keys: Any) -> Scenario:
    tables = read_toml(SCENARIO)
    del tables["sweep"]
    tables["run"] |= {"seed": seed, "rounds": 100}
    tables["round"] |= round_keys
    tables["population"]["sites"] = sites
    tables["evaluation"] = {"sites_every": 0, "centre_every": 1}
    return Scenario.from_dict(tables)


class _Reached(BaseException):
    """Stops a simulation, and carries the simulated seconds."""


def _hours(scenario: Scenario) -> float:
    calls = Counter[int]()

    def on_progress(progress: Progress) -> None:
        calls[progress.round] += 1  # the first call has training metrics, the second the centre's
        if calls[progress.round] == 2 and progress.metrics["accuracy"] >= ACCURACY:
            raise _Reached(progress.simulated_s)

    with tempfile.TemporaryDirectory() as folder:
        try:
            simulate(scenario, Path(folder) / "run", progress=on_progress)
        except _Reached as reached:
            return float(reached.args[0]) / 3600
    return math.inf


if __name__ == "__main__":
    main(str(__doc__), [slow_hospitals, fedcompass])
