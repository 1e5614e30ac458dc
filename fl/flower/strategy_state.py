"""Saves and restores the attributes of a Flower strategy and of the strategies that it wraps, so that a run can resume.

An attribute is named by its path, such as ``strategy.m_t``. Dicts and lists of arrays of the model's size, such as
FedOpt's moments, become state vectors. Numbers and texts, such as an adaptive clipping norm, go into the journal.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from flwr.serverapp.strategy import Strategy

from fl.arrays import F32, Layout


def nested(strategy: Strategy, prefix: str = "") -> Iterator[tuple[str, Strategy]]:
    """Yield a strategy and those that it wraps, each with the prefix of its attributes' paths."""
    yield prefix, strategy
    for name, value in vars(strategy).items():
        if isinstance(value, Strategy) and prefix.count(".") < 8:  # a strategy may refer to its wrapper
            yield from nested(value, f"{prefix}{name}.")


def vectors(strategy: Strategy, layout: Layout) -> dict[str, F32]:
    """Return the model-sized array state, keyed by ``<path>.<dict or list>``."""
    found: dict[str, F32] = {}
    for path, value in _attributes(strategy):
        parts = list(value.values()) if isinstance(value, dict) else value
        if not (isinstance(parts, list) and parts and all(isinstance(part, np.ndarray) for part in parts)):
            continue
        vector = flatten(parts)
        if not path.endswith("current_arrays") and vector.size == layout.size:
            found[f"{path}.{type(value).__name__}"] = vector
    return found


def restore_vectors(strategy: Strategy, layout: Layout, state: Mapping[str, F32]) -> None:
    """Restore what ``vectors`` returned."""
    for key, vector_P in state.items():
        path, _, kind = key.rpartition(".")
        arrays = {part: array.copy() for part, array in layout.split(vector_P).items()}
        restore_values(strategy, {path: arrays if kind == "dict" else list(arrays.values())})


def values(strategy: Strategy) -> dict[str, Any]:
    """Return the attributes that are numbers or texts, by path."""
    found = {path: value.item() if isinstance(value, np.generic) else value for path, value in _attributes(strategy)}
    return {path: value for path, value in found.items() if isinstance(value, bool | int | float | str)}


def restore_values(strategy: Strategy, saved: Mapping[str, Any]) -> None:
    """Set attributes by path."""
    owners = dict(nested(strategy))
    for path, value in saved.items():
        prefix, dot, name = path.rpartition(".")
        setattr(owners[prefix + dot], name, value)


def flatten(parts: Iterable[Any]) -> F32:
    """Concatenate arrays into one float32 vector."""
    return np.concatenate([np.asarray(part, np.float32).reshape(-1) for part in parts])


def _attributes(strategy: Strategy) -> list[tuple[str, Any]]:
    return [(prefix + name, value) for prefix, owner in nested(strategy) for name, value in vars(owner).items()]
