"""Reads ``[tool.fedfleet]`` in a Flower app's ``pyproject.toml``. Flower ignores it, and the app's digest covers it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def keep_loaded(project: Mapping[str, Any]) -> bool:
    """Return whether the app asks each site to keep one process for a run.

    Raises:
        ValueError: If the table is invalid.
    """
    return _table(project).get("keep_loaded", False)


def work_directory(project: Mapping[str, Any]) -> bool:
    """Return whether the app asks each site for a work directory. Raises as ``keep_loaded`` does."""
    return _table(project).get("work_directory", False)


def network(project: Mapping[str, Any]) -> bool:
    """Return whether the app asks each site's owner for the network. Raises as ``keep_loaded`` does."""
    return _table(project).get("network", False)


def _table(project: Mapping[str, Any]) -> dict[str, bool]:
    table = project.get("tool", {}).get("fedfleet", {})
    if not isinstance(table, dict) or table.keys() - {"keep_loaded", "work_directory", "network"}:
        raise ValueError(f"[tool.fedfleet] is {table!r}, but its only keys are keep_loaded, work_directory and network")
    for key, value in table.items():
        if not isinstance(value, bool):
            raise ValueError(f"tool.fedfleet.{key} is {value!r}, must be true or false")
    return table
