"""Stores a nested state dictionary, such as an optimiser's, as flat arrays and without pickle.

The array ``STRUCTURE`` holds the nesting as JSON. A node is a string, a number, a boolean, null, or a pair of a kind
and its content. Each array or tensor is stored under its number. ``docs/design/site-state.md`` lists the kinds.
"""

from __future__ import annotations

import collections
import json
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

STRUCTURE = "fedfleet.nested/v1"

Array = npt.NDArray[Any]

_MAPPINGS: dict[str, Any] = {"Counter": collections.Counter, "OrderedDict": collections.OrderedDict, "dict": dict}
_SEQUENCES: dict[str, Any] = {"tuple": tuple, "list": list}


def flatten(state: Mapping[Any, Any], to_array: Callable[[Any, str], Array]) -> dict[str, Array]:
    """Return the flat arrays. ``to_array`` copies a leaf, or refuses it with its path."""
    arrays: dict[str, Array] = {}

    def encode(value: Any, path: str) -> Any:
        if value is None or isinstance(value, str) or type(value) in (bool, int, float):
            return value
        if isinstance(value, Mapping):
            kind = next((name for name, cls in _MAPPINGS.items() if isinstance(value, cls)), "dict")
            return [kind, [[encode(key, path), encode(item, f"{path}[{key!r:.80}]")] for key, item in value.items()]]
        if isinstance(value, tuple | list):
            kind = "tuple" if isinstance(value, tuple) else "list"
            return [kind, [encode(item, f"{path}[{index}]") for index, item in enumerate(value)]]
        kind = "scalar" if isinstance(value, np.generic) else "array"
        if hasattr(value, "detach"):
            kind = "tensor"
            if str(value.dtype) == "torch.bfloat16":  # NumPy lacks it, and float32 holds it exactly
                kind = "bfloat16"
                value = value.float()
        number = str(len(arrays))
        arrays[number] = to_array(value, path)
        return [kind, number]

    structure = json.dumps(encode(state, ""))
    arrays[STRUCTURE] = np.frombuffer(structure.encode(), np.uint8)
    return arrays


def restore(arrays: Mapping[str, Array]) -> Any:
    """Return a copy of the state that ``flatten`` stored, with its tensors on the CPU."""

    def decode(node: Any) -> Any:
        if not isinstance(node, list):
            return node
        kind, content = node
        if kind in _MAPPINGS:
            return _MAPPINGS[kind]({decode(key): decode(item) for key, item in content})
        if kind in _SEQUENCES:
            return _SEQUENCES[kind](map(decode, content))
        array = arrays[content].copy()
        if kind == "array":
            return array
        if kind == "scalar":
            return array[()]
        import torch

        tensor = torch.from_numpy(array)
        return tensor.bfloat16() if kind == "bfloat16" else tensor

    return decode(json.loads(arrays[STRUCTURE].tobytes()))
