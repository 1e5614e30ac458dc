"""Defaults that behave differently from the same number written by the user."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

UNWRITTEN_DEADLINE: Mapping[str, Any] = {"deadline_max_s": 3600.0, "deadline_grows": True}
"""How ``RunConfig.to_dict`` records the default limit. The reference of the run file documents both values."""


class Default(float):
    """The value of a key that the run file does not have."""


class DefaultInt(int):
    """The same for an integer."""


def is_written(value: float) -> bool:
    """Return whether a value comes from a run file, a stored run or a program."""
    return not isinstance(value, Default | DefaultInt)


def without_unwritten_deadline(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored configuration with the limit as its run file had it, so that an override can replace it."""
    table = tables.get("round")
    if not isinstance(table, Mapping):
        return dict(tables)
    is_unwritten = all(table.get(key) == value for key, value in UNWRITTEN_DEADLINE.items())
    omitted = tuple(UNWRITTEN_DEADLINE) if is_unwritten else ("deadline_grows",)
    return {**tables, "round": {key: value for key, value in table.items() if key not in omitted}}


def without_unwritten_seed(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a configuration without the default seed, which JSON cannot distinguish from a written one."""
    table = tables.get("run")
    if not isinstance(table, Mapping) or is_written(table.get("seed", 0)):
        return dict(tables)
    return {**tables, "run": {key: value for key, value in table.items() if key != "seed"}}
