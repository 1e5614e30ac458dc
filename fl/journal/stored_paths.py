"""Converts the paths in a run file between their absolute form and the one that survives a move of the centre."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from fl.journal import upgrade
from fl.system.files import state_directory

_OPTION_TABLES = ("task", "strategy")
"""The tables whose keys the task or strategy defines, so that any string in them may be a path."""


def contract(tables: Mapping[str, Any], root: Path) -> dict[str, Any]:
    """Copy a run file's tables, with ``$STATE_DIR`` in each path within the state directory ``root``."""
    return _convert(tables, lambda value: state_directory.contract(value, root))


def expand(tables: Mapping[str, Any], root: Path) -> dict[str, Any]:
    """Invert ``contract``."""
    return _convert(tables, lambda value: state_directory.expand(value, root))


def for_journal(tables: Mapping[str, Any], journal: Path) -> dict[str, Any]:
    """Return the tables as a centre stores them in ``config.json``: with models relative to the journal."""
    directory = journal.parent.resolve() / journal.name
    root = directory.parent.parent

    def model(path: str) -> str:
        if Path(path).is_relative_to(root):
            return os.path.relpath(path, directory)
        return upgrade.pinned(path)

    return contract(_convert_models(tables, model), root)


def from_journal(tables: Mapping[str, Any], journal: Path) -> dict[str, Any]:
    """Invert ``for_journal``, for the journal's current location and the current format."""
    directory = journal.resolve()
    root = directory.parent.parent

    def model(path: str) -> str:
        return os.path.normpath(directory / upgrade.model_path(path, root))

    return upgrade.with_best_direction(_convert_models(expand(tables, root), model))


def _convert(tables: Mapping[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    options = {name: convert(tables[name]) for name in _OPTION_TABLES if name in tables}
    return _convert_models({**tables, **options}, convert)


def _convert_models(tables: Mapping[str, Any], convert: Callable[[str], str]) -> dict[str, Any]:
    converted = dict(tables)
    if model := (tables.get("run") or {}).get("initial_model"):
        converted["run"] = {**tables["run"], "initial_model": convert(model)}
    if models := (tables.get("measure") or {}).get("models"):
        converted["measure"] = {**tables["measure"], "models": [convert(model) for model in models]}
    return converted
