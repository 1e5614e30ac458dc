"""Detect user code that uses the global random generators, which the sequential engine seeds per site and round."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TypeVar

import numpy as np
import torch

from simulations.engine.flower.seeding import seed_all

T = TypeVar("T")


def call_seeded(function: Callable[[], T], seed: int) -> tuple[T, dict[str, float]]:
    """Call a function with seeded global generators.

    Returns:
        Its result, and the next number of each generator that it used. That is cheaper than comparing states.
    """
    seed_all(seed)
    unused = _next_numbers()
    seed_all(seed)
    result = function()
    return result, {name: number for name, number in _next_numbers().items() if number != unused[name]}


def _next_numbers() -> dict[str, float]:
    return {
        "Python": random.random(),  # noqa: S311  # no secret
        "NumPy": np.random.random(),
        "torch": torch.rand((), dtype=torch.float64).item(),
    }
