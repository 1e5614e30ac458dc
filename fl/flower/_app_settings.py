"""Reads ``[tool.fedfleet]`` in a Flower app's ``pyproject.toml``. Flower ignores it, and the app's digest covers it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def keep_loaded(project: Mapping[str, Any]) -> bool:
    """Return whether the app asks each site to keep one process for a run.

    Raises:
        ValueError: If the table is invalid.
    """
    table = project.get("tool", {}).get("fedfleet", {})
    if not isinstance(table, dict) or table.keys() - {"keep_loaded"}:
        raise ValueError(f"[tool.fedfleet] is {table!r}, but its only key is keep_loaded")
    value = table.get("keep_loaded", False)
    if not isinstance(value, bool):
        raise ValueError(f"tool.fedfleet.keep_loaded is {value!r}, must be true or false")
    return value
