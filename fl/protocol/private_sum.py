"""The layout of a private sum, and how it becomes a model update; the centre and the sites both need it."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from fl.arrays import F32, Layout
from fl.privacy.terms import Terms
from fl.protocol.port import EVALUATION

EVALUATED = "evaluated"
"""Side value of a masked sum: a site's number of evaluation records divided by its number of training records."""

UNTRAINED_PREFIX = "still "
"""Prefix of a side value per tensor index: 1 if the tensor is sent but not trained, so that its sum is pure noise."""

BUDGET_SPENT = "budget_spent"
"""The failure code of a site whose privacy budget is exhausted."""


def side_names(layout: Layout) -> tuple[str, ...]:
    """Return the names of the side values. They get no noise, because none depends on a record's content."""
    return (EVALUATED, *(f"{UNTRAINED_PREFIX}{place}" for place in range(len(layout.entries))))


def read(
    terms: Terms, layout: Layout, total: F32, num_examples: int, side: Mapping[str, float], learning_rate: float
) -> tuple[F32, dict[str, float]]:
    """Convert a noised sum to the model update, and to the metrics of the model before that update.

    Args:
        terms: The run's privacy terms.
        layout: The model's layout.
        total: The sum of P parameters and M metrics, shape ``(P + M,)``.
        num_examples: The number of records, patients or sites in the sum.
        side: The means of the values in ``side_names``.
        learning_rate: The round's learning rate; unused at site level, where sites have already applied it.
    """
    update_P = step(total[: layout.size], num_examples, -terms.clip if terms.protects == "site" else learning_rate)
    for place, part in enumerate(layout.split(update_P).values()):
        if side.get(f"{UNTRAINED_PREFIX}{place}", 0.0) > 0.5:
            part[...] = 0
    return update_P, metrics_of(terms, total[layout.size :], side.get(EVALUATED, 0.0) * num_examples)


def step(sum_P: F32, num_examples: int, learning_rate: float) -> F32:
    """Return one gradient descent step on the mean gradient, shape ``(P,)``."""
    return (sum_P * (-learning_rate / num_examples)).astype(np.float32)


def metrics_of(terms: Terms, sum_M: F32, evaluated: float) -> dict[str, float]:
    """Return the noised mean metrics of the global model; empty if no site had evaluation records."""
    if evaluated < 0.5:
        return {}
    unit = math.sqrt(len(terms.metrics)) / evaluated
    return {
        EVALUATION + name: float(total) * unit * terms.limits[name]
        for name, total in zip(terms.metrics, sum_M, strict=True)
    }
