"""Warns if the global model has stopped changing, as when a task's own training repeats the first round.

Convergence shrinks the changes gradually, so only a sudden stop counts.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import numpy as np

from fl.aggregation.exchange import Exchange
from fl.arrays import ArrayFile
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig

STALLED = (
    "the global model has stopped changing; unless it has converged, the task's training ignores it or takes no step; "
    "fl run check RUN.toml --data DIR tests that"
)

MAX_RATIO = 2e-3
"""A change below this share of the previous round's is a stop. It leaves room for the rounding of a masked sum."""

ROUNDING = 3e-7
"""The relative error of adding updates to a float32 model."""

BLOCK_SIZE = 1 << 16


def check_progress(exchange: Exchange, config: RunConfig, number: int) -> None:
    """Compare a committed round's change with the one before, if the journal still has their models."""
    if number < 2 or not exchange._has_own_training or STALLED in exchange.journal.state.warnings:
        return
    earlier_rate, rate = (config.training.learning_rate_in(each, config.run.rounds) for each in (number - 1, number))
    paths = [model_path(exchange.journal.directory, each) for each in range(number - 2, number + 1)]
    if rate < earlier_rate / 10 or not all(path.exists() for path in paths):
        return
    with contextlib.ExitStack() as stack:
        models = [stack.enter_context(ArrayFile(path)) for path in paths]
        if all(model.layout == models[0].layout for model in models) and _has_stopped(models):
            exchange.warn(STALLED)


def _has_stopped(models: Sequence[ArrayFile]) -> bool:
    """Read three successive models until a block has changed, which is usually the first."""
    was_moving = False
    for start in range(0, models[0].layout.size, BLOCK_SIZE):
        oldest, previous, newest = (model.vector_P[start : start + BLOCK_SIZE].astype(np.float64) for model in models)
        for model in models:
            model.release()
        earlier_change = np.abs(previous - oldest).sum()
        rounding = ROUNDING * np.abs(newest).sum()
        if np.abs(newest - previous).sum() > MAX_RATIO * earlier_change + rounding:
            return False
        if MAX_RATIO * earlier_change > rounding:
            was_moving = True
    return was_moving
