"""Prepares a run file's tables for validation: applies ``--set``, and separates the tables of a simulation.

``cls`` is ``RunConfig``, which imports this module.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.config import DOCUMENTED_KEYS, key_matching, keys_of
from fl.config.toml import parse_toml, read_toml
from fl.errors import ConfigError
from fl.runfile.marked_defaults import without_unwritten_deadline
from fl.runfile.sections import SecAggSection
from fl.tasks import registry

SIMULATION_TABLES = ("population", "split", "devices", "links", "faults", "hostile", "engine", "scenario", "sweep")

_TASK_KEYS: key_matching.Keys = {"task": [dict], "task.centre": [], "task.centred": [], "task.normalisation": []}
"""The options of built-in tasks that have an American spelling, listed so that a run file loads without the tasks."""


def read(path: Path) -> dict[str, Any]:
    """Read the tables of a user's file, which has the documented keys and not those of a stored configuration.

    Raises:
        ConfigError: If the file is missing, is not valid TOML, or has a key under its stored name.
    """
    tables = read_toml(path)
    for table, name in (("privacy", "question_epsilon"), ("scenario", "teaches")):
        if isinstance(tables.get(table), Mapping) and name in tables[table]:
            key, hint = f"{table}.{name}", f"did you mean {table}.{DOCUMENTED_KEYS[name]}?"
            raise ConfigError(f"{path}: unknown key {key}", hint=hint, code="unknown_key", key=key)
    return tables


def own_keys(cls: type, tables: Mapping[str, Any], settings: Mapping[str, Any] | None = None) -> key_matching.Keys:
    """Return the keys to respell in a run file, and in the overrides or sweep axes that may replace its task."""
    chosen = (settings or {}).get("task.name") or (settings or {}).get("task") or tables.get("task")
    names = [it.get("name") if isinstance(it, Mapping) else it for it in (chosen if type(chosen) is list else [chosen])]
    return {**keys_of(cls), **(_TASK_KEYS if all(str(name) in registry.BUILT_IN for name in names) else {})}


def respelled(cls: type, tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run file's tables with fedfleet's own names in British spelling."""
    return dict(key_matching.respelled(tables, own_keys(cls, tables)))


def check_secagg(tables: Mapping[str, Any]) -> None:
    """Refuse a ``secagg`` that is neither a table nor a boolean, or that TOML has put into the table above it."""
    if not isinstance(value := tables.get("secagg", False), Mapping | bool | SecAggSection):
        raise ConfigError(f"secagg is {value!r}, must be a table, true or false", code="wrong_type", key="secagg")
    for name, table in tables.items():
        for entry in table if isinstance(table, list | tuple) else [table]:
            if name != "sweep" and isinstance(entry, Mapping) and isinstance(value := entry.get("secagg"), bool):
                raise ConfigError(
                    f"secagg = {str(value).lower()} is inside [{name}]",
                    hint="move it to the top of the file, before the first table",
                    code="unknown_key",
                    key=f"{name}.secagg",
                )


def with_secagg_table(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables with an empty ``[secagg]`` in place of ``secagg = true``."""
    return {**tables, "secagg": {}} if tables.get("secagg") is True else dict(tables)


def suggested_keys(cls: type, tables: Mapping[str, Any]) -> list[str]:
    """Return the keys that a hint may name, with the options of the file's task and strategy if they are built in."""
    from fl.strategies.registry import STRATEGIES

    names = {key: str(table.get("name")) for key, table in tables.items() if isinstance(table, Mapping)}
    task, strategy = names.get("task", ""), names["strategy"] if names.get("strategy") in STRATEGIES else "fedavg"
    options = keys_of(registry.import_class(registry.BUILT_IN[task]), "task") if task in registry.BUILT_IN else ()
    return [
        "version",
        *own_keys(cls, {}),
        *key_matching.SYNONYMS,
        *options,
        *keys_of(STRATEGIES[strategy], "strategy"),
    ]


def deployed(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables without those of a simulation. A misplaced key such as ``split = "hash"`` is not a table."""
    return {
        name: table
        for name, table in tables.items()
        if not (name in SIMULATION_TABLES and isinstance(table, Mapping | list | tuple))
    }


def ignored_note(tables: Mapping[str, Any]) -> str:
    """Name the tables that ``deployed`` removes; empty if there are none."""
    included = deployed(tables)
    names = ", ".join(f"[{name}]" for name in tables if name not in included)
    return names and f"ignoring the simulation settings in {names}"


def overridden(cls: type, tables: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a file's tables with dotted keys replaced, with the same result as ``Scenario.changed``.

    Raises:
        ConfigError: As ``put`` does.
    """
    keys = own_keys(cls, tables, overrides)
    tables, overrides = key_matching.respelled(tables, keys), key_matching.respelled(overrides, keys)
    changed = copy.deepcopy(with_secagg_table(without_unwritten_deadline(tables)))
    for key, value in overrides.items():
        is_off = key == "personalisation" and value in ({}, "none")
        put(changed, key, {"method": "none"} if is_off else copy.deepcopy(value))
    return changed


def plain(value: Any) -> Any:
    """Replace the paths in nested tables with text, as a file has them."""
    if isinstance(value, Mapping):
        return {key: plain(entry) for key, entry in value.items()}
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def settings(options: Sequence[str]) -> dict[str, Any]:
    """Parse ``--set`` options. A value is parsed as TOML (``5``, ``0.1``, ``true``), or else kept as a string.

    Raises:
        ConfigError: If one is not ``key=value``.

    Example:
        >>> settings(["training.epochs=5", "strategy.name=fedadam"])
        {'training.epochs': 5, 'strategy.name': 'fedadam'}
    """
    found = {}
    for option in options:
        key, equals, text = option.partition("=")
        if not key or not equals:
            raise ConfigError(f"cannot read {option!r} as key=value", hint="--set training.learning_rate=0.1")
        try:
            found[key] = parse_toml(f"value = {text}", option)["value"]
        except ConfigError:
            found[key] = text
    return found


def put(tables: dict[str, Any], key: str, value: Any) -> None:
    """Set a dotted key in nested tables, creating missing intermediate tables.

    Raises:
        ConfigError: If an intermediate value is not a table, or a list index is out of range.
    """
    *parents, last = key.split(".")
    node: Any = tables
    for number, word in enumerate(parents):
        if isinstance(node, list):
            node = node[_entry(node, word, ".".join(parents[:number]))]
        else:
            node = node.setdefault(word, {})
        if not isinstance(node, (dict, list)):
            raise ConfigError(f"unknown key {key}: {'.'.join(parents[: number + 1])} is {node!r}, not a table")
    if isinstance(node, list):
        node[_entry(node, last, ".".join(parents))] = value
    else:
        # Replace the value under the key's other spelling, if the table has one.
        spellings = next((pair for pair in DOCUMENTED_KEYS.items() if last in pair), ())
        node[next((name for name in spellings if name in node), last)] = value


def _entry(entries: Sequence[Any], word: str, where: str) -> int:
    if not word.isdecimal() or int(word) >= len(entries):
        known = f"{where}.0 to {where}.{len(entries) - 1}" if entries else f"no entry of [[{where}]]"
        raise ConfigError(f"unknown key {where}.{word}", hint=f"there is {known}")
    return int(word)
