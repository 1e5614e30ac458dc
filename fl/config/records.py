"""Converts between the dataclasses that packages exchange and the dictionaries of JSON output.

A field whose JSON key differs from its name declares it as ``field(metadata={"json": "key"})``. Unlike ``load``,
nothing here validates, so use it only for data that fedfleet has written on this machine.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any, TypeVar, cast, get_args

from fl.config import type_hints
from fl.config.fields import is_required

T = TypeVar("T")


def as_dict(record: Any) -> dict[str, Any]:
    """Like ``dataclasses.asdict``, with the JSON keys of the record's own fields."""
    values = dataclasses.asdict(record)
    return {field.metadata.get("json", field.name): values[field.name] for field in dataclasses.fields(record)}


def as_record(cls: type[T], values: T | Mapping[str, Any]) -> T:
    """Invert ``as_dict``; a record is returned unchanged.

    An unknown key is ignored, and a missing one gives the default or ``None``.
    """
    if not isinstance(values, Mapping):
        return values
    arguments = {}
    for field in dataclasses.fields(cast(Any, cls)):
        key, hint = field.metadata.get("json", field.name), type_hints(cast(type, cls))[field.name]
        if key in values or is_required(field):
            arguments[field.name] = _nested(hint, values.get(key))
    return cls(**arguments)


def _nested(hint: Any, value: Any) -> Any:
    """Convert a field's value if its type is a record, an optional record or a sequence of records."""
    cls: Any = next(filter(dataclasses.is_dataclass, (hint, *get_args(hint))), None)
    if cls is None:
        return value
    return [as_record(cls, item) for item in value] if isinstance(value, (list, tuple)) else as_record(cls, value)
