"""Remembers which keys a file has, because a loaded configuration cannot tell them from defaults."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from fl.config import DOCUMENTED_KEYS

Written = Mapping[str, Any] | None
"""A file's values by dotted key; ``None`` if they are unknown."""

_ALWAYS_STORED = {
    "run": "name rounds",
    "training": "epochs batch_size learning_rate",
    "strategy": "name",
    "round": "cohort min_online over_selection quorum deadline_s deadline_min_s deadline_factor attempts wait_s "
    "rejoin_s sites",
    "evaluation": "sites_every cohort centre_every",
    "journal": "keep_updates keep_models",
}
"""By table, keys that every stored configuration has. Add none: a journal's configuration is never rewritten."""


class RemembersKeys:
    """Gives a dataclass with slots a place for its ``Written`` that is not a field."""

    __slots__ = ("_written",)


def written_of(loaded: object) -> Written:
    """Return the keys from which an object was loaded. A copy has none."""
    return getattr(loaded, "_written", None)


def keys_in(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of tables by dotted key."""
    return dict(pair for name, table in tables.items() for pair in dotted_keys(name, table))


def is_stored(tables: Mapping[str, Any]) -> bool:
    """Whether tables are the result of ``RunConfig.to_dict``, whose defaults are settled, and not a user's file."""
    return "version" not in tables and all(
        isinstance(table := tables.get(name), Mapping) and table.keys() >= set(keys.split())
        for name, keys in _ALWAYS_STORED.items()
    )


def dotted_keys(key: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield a setting and all settings below it. The entries of an array of tables are numbered from 0."""
    yield key, value
    if isinstance(value, list | tuple) and "." not in key:
        value = dict(enumerate(value))
    for name, item in value.items() if isinstance(value, Mapping) else ():
        yield from dotted_keys(f"{key}.{DOCUMENTED_KEYS.get(name, name)}", item)
