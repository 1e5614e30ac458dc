"""What a policy file allowed only by its silence before an upgrade, and the lines that would allow it again."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Container, Mapping
from typing import Any

from edge.owner.datasets import Dataset
from edge.reports.openings import OPENINGS
from fl.policy import upgrade


@dataclasses.dataclass(frozen=True, slots=True)
class ClosedKey:
    """Something that is now closed."""

    key: str
    value: Any
    """The value that allows it again."""
    allows: str
    risk: str


@dataclasses.dataclass(frozen=True, slots=True)
class Closed:
    """All that is now closed."""

    keys: list[ClosedKey]
    """The most dangerous first."""
    toml: str
    """The lines that allow all of it again. They also keep what the file's format restricted."""


def find(tables: Mapping[str, Any], offered: Mapping[str, Dataset]) -> Closed | None:
    """Return what the tables of a valid file no longer allow; ``None`` if they have lost nothing."""
    restricts_columns = any(dataset.access().restricts_columns for dataset in offered.values())
    lines = upgrade.allowed_by_silence(tables, restricts_columns=restricts_columns)
    if not lines:
        return None
    version = lines.pop("version", None)
    values = {f"{table}.{key}": value for table, keys in lines.items() for key, value in keys.items()}
    closed = [
        ClosedKey(it.key, values[it.key], it.allows, it.risk)
        for it in OPENINGS
        if values.get(it.key, "approved") != "approved"  # that value of data.expressions restricts
    ]
    ordered = {it.key: it.value for it in closed} | values
    return Closed(closed, _as_toml(version, ordered, opening={it.key for it in closed}))


def _as_toml(version: int | None, values: Mapping[str, Any], *, opening: Container[str]) -> str:
    """Group the keys by table, in the order in which they first occur."""
    tables: dict[str, list[str]] = {}
    for name, value in values.items():
        table, _, key = name.partition(".")
        note = "" if name in opening else "  # set this with the version, or the file allows more than before"
        tables.setdefault(table, [f"[{table}]"]).append(f"{key} = {json.dumps(value)}{note}")
    blocks = [f"version = {version}  # above the first table"] if version else []
    blocks += ["\n".join(lines) for lines in tables.values()]
    return "\n\n".join(blocks) + "\n"


def explanation(closed: Closed) -> str:
    """Return the text for a terminal. The lines are not wrapped, so that they can be copied."""
    items = "".join(f"  - {it.allows} ({it.key})\n" for it in closed.keys)
    return (
        f"\nBefore the upgrade, this policy also allowed what it does not state. Now closed, most dangerous first:\n"
        f"{items}\n"
        "To allow something again, set its line in the table of that name. Set only the lines that you need.\n\n"
        f"{closed.toml}"
    )
