"""Reads, compares and restores the state of a random generator of Python, NumPy or torch."""

from __future__ import annotations

import random
from collections.abc import Hashable
from typing import Any

import numpy as np


def types() -> tuple[type, ...]:
    """Return the classes of generators. This imports torch."""
    import torch

    return torch.Generator, np.random.Generator, np.random.RandomState, random.Random


def read(generator: Any) -> Any:
    """Return the state of a generator, or of the module ``random`` or ``numpy.random``."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.getstate() if hasattr(generator, "getstate") else generator.get_state()


def write(generator: Any, state: Any) -> None:
    """Restore a result of ``read``."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif hasattr(generator, "setstate"):
        generator.setstate(state)
    else:
        generator.set_state(state)


def comparable(generator: Any) -> Any:
    """Return a generator's state as a hashable value."""
    state = read(generator)
    if hasattr(generator, "getstate"):
        return state
    if isinstance(state, tuple):
        return state[1].tobytes(), *state[2:]
    return _hashable(state) if isinstance(state, dict) else state.numpy().tobytes()


def _hashable(state: Any) -> Hashable:
    """Convert the state of a NumPy bit generator, which nests arrays in dictionaries."""
    if isinstance(state, dict):
        return tuple(map(_hashable, state.values()))
    return state.tobytes() if isinstance(state, np.ndarray) else repr(state)
