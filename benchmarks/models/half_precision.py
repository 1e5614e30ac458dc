"""Accuracy lost by compressing updates to 16 bits."""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.support.report import Row
from fl.arrays import F32, ArrayFile
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from simulations import simulate

ENCODINGS = {
    "bfloat16": {"round": {"encoding": "bfloat16"}},
    "float16": {"round": {"encoding": "float16"}},
    "packed16": {"secagg": {"profile": "packed16", "weight_cap": 300}},
}


def halves_accuracy(quick: bool) -> list[Row]:
    """Train digits at five simulated sites for 20 rounds with three seeds. One test digit is 0.28 points."""
    seeds, rounds = ((1,), 2) if quick else ((1, 2, 3), 20)
    float32_runs, rows = [_run({}, seed, rounds) for seed in seeds], []
    accuracy = statistics.mean(reached for reached, _ in float32_runs)
    for name, tables in ENCODINGS.items():
        found = [_run(tables, seed, rounds) for seed in seeds]
        lost = accuracy - statistics.mean(reached for reached, _ in found)
        distance = max(
            np.linalg.norm(a - b) / np.linalg.norm(b) for (_, a), (_, b) in zip(found, float32_runs, strict=True)
        )
        unit = f"points; the models differ by {distance:.1e} of their norm"
        rows.append(Row(f"{name}_points_lost", lost, unit, f"float32: {accuracy:.1f} %", "0", "≤ 0.5", lost <= 0.5))
    return rows


def _run(tables: dict[str, Any], seed: int, rounds: int) -> tuple[float, F32]:
    config = RunConfig.from_dict({
        "task": {"name": "digits", "network": "mlp"},
        "run": {"rounds": rounds, "seed": seed},
        "training": {"epochs": 2, "learning_rate": 0.05},
        "evaluation": {"sites_every": 0, "centre_every": rounds},
        **tables,
    })  # fmt: skip
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        state = simulate(config, Path(name) / "run", sites=5, exact=True)
        with ArrayFile(model_path(Path(name) / "run", rounds)) as model:
            return 100 * state.rounds[rounds].evaluated["centre"].metrics["accuracy"], model.vector_P.copy()
