"""SCAFFOLD against FedAvg under label skew, and FedBN against FedAvg under feature shift, on the digits.

Each method gets the best point of the same grid of local hyperparameters, chosen on the sites' validation sets with
separate seeds. The figures are from five other seeds, on the 359 digits that no site has.

    python -m benchmarks.methods [--quick] [--json] [NAME …]
"""

from __future__ import annotations

import itertools
import math
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.support.report import Row, main
from fl.errors import RunError
from simulations import Scenario, simulate
from simulations.progress_line import Progress

TUNING_SEEDS, TEST_SEEDS = (101, 102), (1, 2, 3, 4, 5)
TARGET_ACCURACY, MAX_ROUNDS, SHIFT_ROUNDS = 0.93, 150, 30
RATES_BY_MOMENTUM = {0.0: (0.1, 0.3, 1.0, 0.03), 0.9: (0.01, 0.03, 0.1, 0.003)}
WITHOUT_NORM = "fedavg_without_batch_norm"

Training = Mapping[str, float]


def scaffold(quick: bool) -> Iterator[Row]:
    """Count the rounds to 93 % accuracy with 20 sites that have two digits each, 5 of which train in each round."""
    results = {}
    for strategy in ("fedavg", "scaffold"):
        best, fewest = _grid(quick)[0], math.inf
        for training in _grid(quick):
            total = 0.0
            for seed in TUNING_SEEDS[: 1 if quick else None]:  # a run stops when it can no longer be the best
                limit = min(MAX_ROUNDS, fewest - total - 1) if total < fewest else 0
                total += _rounds_to_target(strategy, training, seed, "sites", limit)
            _log(strategy, training, total)
            if total < fewest:
                best, fewest = training, total
        rounds = [_rounds_to_target(strategy, best, seed, "centre", MAX_ROUNDS) for seed in _seeds(quick)]
        results[strategy] = statistics.mean(rounds), _describe(strategy, rounds, best)
    (ours, details), (theirs, baseline) = results["scaffold"], results["fedavg"]
    yield Row("scaffold_rounds", ours, "rounds", baseline, details, "fewer than fedavg", ours < theirs)


def fedbn(quick: bool) -> Iterator[Row]:
    """Compare the accuracy at five sites with different scanners, after 30 rounds of six batches.

    Averaged batch statistics handicap FedAvg, so it is also measured on the same model without batch normalisation.
    """
    results, grid = {}, _grid(quick, epochs=(1,))
    for method in ("fedbn", "fedavg", WITHOUT_NORM):
        scores = []
        for training in grid:
            scores.append(_accuracy(method, training, TUNING_SEEDS[0], test=False))
            _log(method, training, scores[-1])
        best = grid[scores.index(max(scores))]
        accuracies = [_accuracy(method, best, seed, test=True) for seed in _seeds(quick)]
        results[method] = statistics.mean(accuracies), _describe(method, accuracies, best)
    ours, details = results.pop("fedbn")
    for method, (theirs, baseline) in results.items():
        yield Row(f"fedbn_accuracy_vs_{method}", ours, "accuracy", baseline, details, "above fedavg", ours > theirs)


def _grid(quick: bool, epochs: Sequence[int] = (5, 1)) -> list[Training]:
    grid: list[Training] = [
        {"epochs": number, "momentum": momentum, "learning_rate": rate}
        for number, momentum in itertools.product(epochs, RATES_BY_MOMENTUM)
        for rate in RATES_BY_MOMENTUM[momentum]
    ]
    return grid[:1] if quick else grid


def _seeds(quick: bool) -> Sequence[int]:
    return TEST_SEEDS[:1] if quick else TEST_SEEDS


class _Reached(BaseException):
    """Stops a simulation, and carries the round."""


def _rounds_to_target(strategy: str, training: Training, seed: int, at: str, limit: float) -> float:
    """Return the first round whose model reaches the target at the sites or the centre; infinity if none does."""

    def on_progress(progress: Progress) -> None:
        if "accuracy" in progress.evaluated and progress.metrics["accuracy"] >= TARGET_ACCURACY:
            raise _Reached(progress.round)

    if limit < 1:
        return math.inf
    tables: dict[str, Any] = {
        "task": {"name": "digits", "network": "mlp"},
        "run": {"rounds": int(limit), "seed": seed},
        "training": {"batch_size": 16, **training},
        "strategy": {"name": strategy},
        "round": {"cohort": 5},
        "evaluation": {"sites_every": 0, f"{at}_every": 1},
        "population": {"sites": 20},
        "engine": {"workers": 1},
        "split": {"kind": "label", "labels_per_site": 2},
    }
    with tempfile.TemporaryDirectory() as folder:
        try:
            simulate(Scenario.from_dict(tables), Path(folder) / "run", progress=on_progress)
        except _Reached as reached:
            return float(reached.args[0])
        except RunError:  # training diverged
            pass
    return math.inf


def _accuracy(method: str, training: Training, seed: int, *, test: bool) -> float:
    """Return the last round's accuracy over the evaluation sets of all sites."""
    tables: dict[str, Any] = {
        "task": {"name": "benchmarks.methods.task:ShiftedDigits", "test": test, "batch_norm": method != WITHOUT_NORM},
        "run": {"rounds": SHIFT_ROUNDS, "seed": seed},
        "training": {"batch_size": 32, "max_batches": 6, **training},  # no small last batch, which upsets batch norm
        "evaluation": {"sites_every": SHIFT_ROUNDS},
        "population": {"sites": 5},
        "engine": {"workers": 1},
    } | ({"personalisation": {"method": "fedbn"}} if method == "fedbn" else {})
    with tempfile.TemporaryDirectory() as folder:
        try:
            state = simulate(Scenario.from_dict(tables), Path(folder) / "run")
        except RunError:  # training diverged
            return 0.0
    return state.rounds[SHIFT_ROUNDS].evaluated["sites"].metrics["accuracy"]


def _describe(name: str, values: Sequence[float], training: Training) -> str:
    settings = ", ".join(f"{key} {value:g}" for key, value in training.items())
    return f"{name}: mean {statistics.mean(values):.3g} of {', '.join(f'{value:.3g}' for value in values)} ({settings})"


def _log(name: str, training: Training, score: float) -> None:
    print(f"tuning {name} {dict(training)}: {score:.4g}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main(str(__doc__), [scaffold, fedbn])
