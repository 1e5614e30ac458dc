"""Remembers which keys a file has, because a loaded configuration cannot tell them from defaults."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from fl.config import DOCUMENTED_KEYS, to_dict
from fl.runfile._defaults import is_written
from fl.runfile.sections import RoundConfig

Written = Mapping[str, Any] | None
"""A file's values by dotted key; ``None`` if they are unknown."""


class RemembersKeys:
    """Gives a dataclass with slots a place for its ``Written`` that is not a field."""

    __slots__ = ("_written",)


def written_of(loaded: object) -> Written:
    """Return the keys from which an object was loaded. A copy has none."""
    return getattr(loaded, "_written", None)


def keys_in(tables: Mapping[str, Any]) -> Written:
    """Return the keys of valid tables, unless they are a stored configuration, which has all keys."""
    found = dict(pair for name, table in tables.items() for pair in dotted_keys(name, table))
    stored_keys = [key for key, value in to_dict(RoundConfig()).items() if is_written(value)]
    return None if all(f"round.{key}" in found for key in stored_keys) else found


def dotted_keys(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a setting and all settings below it. The entries of an array of tables are numbered from 0."""
    yield key, value
    if isinstance(value, list | tuple) and "." not in key:
        value = dict(enumerate(value))
    for name, item in value.items() if isinstance(value, Mapping) else ():
        yield from dotted_keys(f"{key}.{DOCUMENTED_KEYS.get(name, name)}", item)
