"""Reads and restores the attributes of a Flower strategy, which has no interface for its state."""

from __future__ import annotations

import ast
import collections
import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from flwr.serverapp.strategy import Strategy as FlowerStrategy

from fl.arrays import F32, Layout
from fl.errors import RunError

MAX_LITERAL_CHARS = 16 << 10
"""Each round's event repeats a container, so a growing one must not fill the journal."""
_LITERAL, _UNSAVED = "literal:", "unsaved:"
"""Prefixes of the keys of containers: with a Python literal, or with a digest that only shows a change."""
_CONTAINERS = (list, tuple, set, dict, collections.deque, collections.defaultdict, collections.Counter, np.ndarray)
_MODEL = "current_arrays"
"""The attribute in which Flower's strategies keep the model, which ``configure_train`` sets again."""


def layers(strategy: FlowerStrategy, prefix: str = "") -> Iterator[tuple[str, FlowerStrategy]]:
    """Yield a strategy and those that it wraps, each with the prefix of its attributes' paths (``strategy.m_t``)."""
    yield prefix, strategy
    for name, value in vars(strategy).items():
        if isinstance(value, FlowerStrategy) and prefix.count(".") < 8:  # a strategy may refer to its wrapper
            yield from layers(value, f"{prefix}{name}.")


def vectors(strategy: FlowerStrategy, layout: Layout) -> dict[str, F32]:
    """Return the model-sized array state, such as FedOpt's moments, keyed by ``<path>.<dict or list>``."""
    found: dict[str, F32] = {}
    for path, value in _attributes(strategy):
        parts = list(value.values()) if isinstance(value, dict) else value
        if not (isinstance(parts, list) and parts and all(isinstance(part, np.ndarray) for part in parts)):
            continue
        if sum(part.size for part in parts) == layout.size:
            found[f"{path}.{type(value).__name__}"] = flatten(parts)
    return found


def restore_vectors(strategy: FlowerStrategy, layout: Layout, state: Mapping[str, F32]) -> None:
    """Restore what ``vectors`` returned."""
    for key, vector_P in state.items():
        path, _, kind = key.rpartition(".")
        arrays = {part: array.copy() for part, array in layout.split(vector_P).items()}
        setattr(*_owner_and_name(strategy, path), arrays if kind == "dict" else list(arrays.values()))


def values(strategy: FlowerStrategy, vector_keys: Collection[str] = ()) -> dict[str, Any]:
    """Return the numbers, texts and containers that are not among the ``vectors``, in a form for the journal."""
    found: dict[str, Any] = {}
    for path, value in _attributes(strategy):
        if isinstance(value, np.generic | bool | int | float | str):
            found[path] = _plain(value)
        elif type(value) in _CONTAINERS and f"{path}.{type(value).__name__}" not in vector_keys:
            text = repr(_plain(value))
            found |= {_LITERAL + path: text} if _is_literal(text) else {_UNSAVED + path: hash(text)}
    return found


def restore_value(strategy: FlowerStrategy, key: str, value: Any) -> None:
    """Restore one of the ``values``.

    Raises:
        RunError: If it could not be saved.
    """
    if key.startswith(_UNSAVED):
        raise RunError(
            f"the run cannot resume, because its journal cannot hold {type(strategy).__name__}.{key.partition(':')[2]}",
            hint="start a new run from its model; keep the strategy's state in numbers, texts and small containers",
        )
    owner, name = _owner_and_name(strategy, key.removeprefix(_LITERAL))
    if key.startswith(_LITERAL):
        value, container = ast.literal_eval(value), getattr(owner, name, None)
        if isinstance(container, collections.deque):
            value = collections.deque(value, container.maxlen)
        elif isinstance(container, dict) and isinstance(value, dict):  # it may have a default
            container.clear()
            container.update(value)
            return
    setattr(owner, name, value)


def flatten(parts: Iterable[Any]) -> F32:
    """Concatenate arrays into one float32 vector."""
    return np.concatenate([np.asarray(part, np.float32).reshape(-1) for part in parts])


def _plain(value: Any) -> Any:
    """Replace NumPy's numbers, and the containers of ``collections``, with Python's own."""
    if isinstance(value, dict):
        return {_plain(key): _plain(item) for key, item in value.items()}
    for kind in (list, tuple, set):
        if isinstance(value, kind):
            return kind(map(_plain, value))
    if isinstance(value, collections.deque):
        return list(map(_plain, value))
    return value.item() if isinstance(value, np.generic) else value


def _is_literal(text: str) -> bool:
    with contextlib.suppress(ValueError, SyntaxError):
        return len(text) <= MAX_LITERAL_CHARS and ast.literal_eval(text) is not None
    return False


def _owner_and_name(strategy: FlowerStrategy, path: str) -> tuple[FlowerStrategy, str]:
    prefix, dot, name = path.rpartition(".")
    return dict(layers(strategy))[prefix + dot], name


def _attributes(strategy: FlowerStrategy) -> Iterator[tuple[str, Any]]:
    for prefix, owner in layers(strategy):
        yield from ((prefix + name, value) for name, value in vars(owner).items() if not name.endswith(_MODEL))
