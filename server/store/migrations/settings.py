"""Reads a ``server.toml`` of an earlier release. The file is the operator's, so it is never rewritten."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.errors import ConfigError

_RENAMED = {
    "gateway": ("calls_at_once", "max_concurrent_calls"),
    "control": ("runs_at_once", "max_concurrent_runs"),
    "notify": ("site_away_minutes", "site_offline_minutes"),
}
"""By table, a key that releases up to 0.5.0 wrote or accepted, and its current name."""
_REMOVED = {"gateway": ("route", "object_mib", "polls_per_s", "busy_polls_per_s")}
"""By table, the keys of releases up to 0.5.0 that only concerned messages through SuperLink."""


def upgraded(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the file's tables with the current keys.

    Raises:
        ConfigError: If a table has a key under both names.
    """
    kept = {name: _without_removed(name, table) for name, table in tables.items()}
    return {name: _renamed(name, table) if name in _RENAMED else table for name, table in kept.items()}


def _without_removed(name: str, table: Any) -> Any:
    if name not in _REMOVED or not isinstance(table, Mapping):
        return table
    return {key: value for key, value in table.items() if key not in _REMOVED[name]}


def _renamed(name: str, table: Any) -> Any:
    if isinstance(table, list):
        return [_renamed(name, entry) for entry in table]
    old, new = _RENAMED[name]
    if not isinstance(table, Mapping) or old not in table:
        return table
    if new in table:
        message = f"{name}.{new} is also set under its old name, {old}"
        raise ConfigError(message, hint=f"remove {old} from server.toml", code="duplicate", key=f"{name}.{new}")
    return {new if key == old else key: value for key, value in table.items()}
