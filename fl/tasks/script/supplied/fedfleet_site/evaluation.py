"""Turns the dictionary that ``evaluate`` returns into a result. ``fl.tasks.script.evaluation`` reads it."""

from __future__ import annotations

import sys
from typing import Any

from . import api

_PER_EXAMPLE_KEYS = ("logits", "probabilities", "scores", "predictions", "labels")


class SiteMean(float):
    """A library's metric of the site's whole set, which may be no mean over its examples."""


def encode(returned: Any) -> tuple[dict[str, Any], dict[str, api.Block]]:
    """Return the header and the arrays."""
    if not hasattr(returned, "items"):
        raise api.UsageError("evaluate", f"it returned {type(returned).__name__}")
    metrics: dict[str, Any] = {}
    blocks = {}
    for name, value in returned.items():
        if name in _PER_EXAMPLE_KEYS:
            blocks[name] = _per_example(value)
        elif name in ("groups", "patients") and (isinstance(value, (list, tuple)) or getattr(value, "ndim", 0) > 0):
            blocks[f"above/{name}"] = _per_example(_numbered(value))
        elif _is_sequence(value):
            blocks[f"above/{name}"] = _values(value, name)
        elif isinstance(value, tuple) and len(value) == 2 and all(map(_is_sequence, value)):
            blocks[f"above/{name}"] = _values(value[0], name)
            blocks[f"below/{name}"] = _values(value[1], name)
        elif isinstance(value, tuple) and len(value) == 2:
            metrics[str(name)] = [api.as_number(part, name) for part in value]
        else:
            metrics[str(name)] = api.as_number(value, name)
    site_means = [str(name) for name, value in returned.items() if isinstance(value, SiteMean)]
    return {"metrics": metrics, "site_means": site_means}, blocks


def _is_sequence(value: Any) -> bool:
    """Whether a value is a list or an array. An array with a single element is a number."""
    shape = tuple(getattr(value, "shape", ()))
    return isinstance(value, list) or any(size != 1 for size in shape)


def _values(values: Any, name: str) -> api.Block:
    return _per_example([api.as_number(value, name) for value in _as_list(values)])


def _as_list(values: Any) -> list[Any]:
    listed = values.tolist() if hasattr(values, "tolist") else list(values)
    return [value[0] if isinstance(value, list) and len(value) == 1 else value for value in listed]


def _numbered(patients: Any) -> list[int]:
    """Replace identifiers with numbers that do not depend on the order of the examples."""
    texts = [str(patient.item() if hasattr(patient, "item") else patient) for patient in _as_list(patients)]
    numbers_by_text = {text: number for number, text in enumerate(sorted(set(texts)))}
    return [numbers_by_text[text] for text in texts]


def _per_example(values: Any) -> api.Block:
    if not sys.modules.get("numpy") and not api.is_tensor(values):
        values = sys.modules["torch"].tensor(values)
    is_short = str(getattr(values, "dtype", "")).endswith("float16")
    return api.block_of(values, as_float32=is_short)
