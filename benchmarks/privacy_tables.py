"""AUROC at ε = 4 with the default settings, against central DP-SGD with Opacus; run by ``benchmarks.privacy``.

The tables are ``adult-train.csv``, ``adult-test.csv``, ``mammography.csv`` and ``phoneme.csv`` from
github.com/jbrownlee/Datasets. None was used to choose the defaults.

Both sides get the same inputs, network, ε, δ and test rows. The means and standard deviations that scale the columns
are treated as public. The other differences favour Opacus: it trains on all training rows where the sites keep a fifth
for evaluation, it trusts one party with all data, and its settings are the best of ``OPACUS_GRID`` on the first seed's
test rows, at no privacy cost.
"""

from __future__ import annotations

import dataclasses
import importlib.util
import statistics
import sys
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pandas as pd
import torch
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import train_test_split
from torch.utils.data import DataLoader

from benchmarks.support.report import Row
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from fl.tasks import Task
from fl.tasks.trainer.parameters import load_model
from simulations import simulate
from simulations.engine.worker_spec import create_task
from tests.support import peers

EPSILON, DELTA, SITES, MAX_GAP = 4.0, 1e-5, 5, 0.03
SEEDS = {"adult": 3, "mammography": 5, "phoneme": 5}

OPACUS_GRID = (("SGD", 0.5), ("SGD", 2.0), ("Adam", 0.003), ("Adam", 0.01), ("Adam", 0.03))
"""Optimisers and learning rates, each with a clipping norm of 1, Poisson sampling and the PRV accountant."""

OPACUS_STEPS, OPACUS_BATCH = 600, 512


def compare(directory: Path, quick: bool) -> Iterator[Row]:
    """Yield one row per table."""
    peers.make_importable("opacus")
    for name, seeds in ({"phoneme": 1} if quick else SEEDS).items():
        ours, theirs, grid = [], [], OPACUS_GRID[-1:] if quick else OPACUS_GRID
        for seed in range(1, seeds + 1):
            with tempfile.TemporaryDirectory() as folder:
                config = _run_file(*_split(directory, name, seed), Path(folder), seed)
                task = create_task(config, None)
                state = simulate(config, Path(folder, "run"), sites=SITES)
                ours.append(_auroc(task, load_model(task, model_path(Path(folder, "run"), state.committed_rounds))))
                score, best = max((_auroc(task, _opacus(task, *setting, seed)), setting) for setting in grid)
                theirs.append(score)
                grid = (best,)
            print(f"{name}, seed {seed}: {ours[-1]:.4f}", *theirs[-1:], file=sys.stderr, flush=True)
        mean = statistics.fmean(ours)
        baseline = f"Opacus {_spread(theirs)}, {grid[0][0]} {grid[0][1]}"
        is_met = mean >= statistics.fmean(theirs) - MAX_GAP
        limit = f"{_spread(ours)} over {seeds} seeds"
        yield Row(f"AUROC at ε = 4, {name}", mean, "", baseline, limit, f"≥ Opacus − {MAX_GAP}", is_met)


def _spread(values: list[float]) -> str:
    return f"{statistics.fmean(values):.3f} ± {statistics.pstdev(values):.3f}"


def _split(directory: Path, name: str, seed: int) -> tuple[Any, Any]:
    """Return the training and test rows: Adult's own, or a stratified fifth that depends on the seed."""

    def read(file: str) -> Any:
        table = pd.read_csv(directory / file, header=None, skipinitialspace=True).add_prefix("x")
        target = table.pop(table.columns[-1]).astype(str).str.strip("'.")
        return table.replace("?", "unknown").assign(y=target.isin([">50K", "1"]).astype(int))

    if name == "adult":
        return read("adult-train.csv"), read("adult-test.csv")
    table = read(f"{name}.csv")
    training, test = train_test_split(table, test_size=0.2, stratify=table.y, random_state=seed)
    return training, test


def _run_file(training: Any, test: Any, folder: Path, seed: int) -> RunConfig:
    """Write the rows, and return a run file that describes the table and sets only ε."""
    training.to_csv(folder / "training.csv", index=False)
    test.to_csv(folder / "test.csv", index=False)
    features = training.drop(columns="y")
    numeric = features.select_dtypes("number")
    task = {
        "name": "tabular",
        "target": "y",
        "classes": [0, 1],
        "columns": list(features),
        "scale": {column: [float(values.mean()), float(values.std())] for column, values in numeric.items()},
        "categories": {column: sorted(set(values)) for column, values in features.items() if column not in numeric},
        "path": str(folder / "training.csv"),
        "centre": str(folder / "test.csv"),
    }
    return RunConfig.from_dict({"task": task, "run": {"seed": seed}, "secagg": {}, "privacy": {"epsilon": EPSILON}})


def _opacus(task: Task, optimiser_name: str, learning_rate: float, seed: int) -> Any:
    """Train the task's model on all training rows with DP-SGD."""
    data: Any = dataclasses.replace(task, centre=task.path).centre_data()  # type: ignore[attr-defined, call-arg]
    epochs = max(1, round(OPACUS_STEPS * OPACUS_BATCH / len(data)))
    torch.manual_seed(seed)
    model = task.model()
    with warnings.catch_warnings(action="ignore"):  # about its insecure random numbers, and its hooks
        wrapped, optimiser, loader = (
            importlib.import_module("opacus")
            .PrivacyEngine(accountant="prv")
            .make_private_with_epsilon(
                module=model,
                optimizer=getattr(torch.optim, optimiser_name)(model.parameters(), lr=learning_rate),
                data_loader=DataLoader(data, batch_size=OPACUS_BATCH),
                target_epsilon=EPSILON,
                target_delta=DELTA,
                epochs=epochs,
                max_grad_norm=1.0,
            )
        )
        for _ in range(epochs):
            for rows in loader.batch_sampler:  # indexing all rows at once is faster than collating them
                optimiser.zero_grad()
                task.loss(wrapped, *data[rows]).backward()  # type: ignore[no-untyped-call]
                optimiser.step()
    return model


def _auroc(task: Task, model: Any) -> float:
    test: Any = task.centre_data()
    inputs, targets = test.tensors
    with torch.no_grad():
        logits = model.eval()(inputs)
    return float(roc_auc_score(targets, logits[:, 1] - logits[:, 0]))
