"""Generate the fleet file's JSON Schema, for editors, from the dataclasses that parse it.

``python -m edge.fleet.schema`` writes ``fleet.schema.json``. A test fails if that file is out of date.
"""

from __future__ import annotations

import dataclasses
import json
import types
import typing
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.fleet.config import Fleet
from edge.fleet.config.site_config import Site
from fl.config import DOCUMENTED_KEYS, field_docs
from fl.config._bounds import field_ranges
from fl.config._fields import is_required
from fl.system.files import write_atomic

FILE = Path(__file__).parent / "fleet.schema.json"
PLAIN: Mapping[Any, str] = {int: "integer", float: "number", str: "string", bool: "boolean", Path: "string"}
_KEYWORDS = {"at_least": "minimum", "above": "exclusiveMinimum", "at_most": "maximum", "below": "exclusiveMaximum"}


def schema() -> dict[str, Any]:
    """The schema."""
    top = _object(Fleet)
    defaults = _object(Site)
    del defaults["required"]
    for key in ("id", "host"):
        del defaults["properties"][key]
    top["properties"]["defaults"] = {
        **defaults,
        "description": "Settings for every site that does not override them.",
    }
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": "fedfleet's fleet file", **top}


def text() -> str:
    """The schema's text."""
    return json.dumps(schema(), indent=2, ensure_ascii=False) + "\n"


def _object(cls: type) -> dict[str, Any]:
    docs, hints = field_docs(cls), typing.get_type_hints(cls)
    properties, required = {}, []
    for field in dataclasses.fields(cls):
        value = _value(hints[field.name])
        if allowed := field_ranges(cls).get(field.name):
            value |= {_KEYWORDS[name]: limit for name, limit in allowed.limits.items()}
        properties[field.name] = {**value, "description": " ".join(docs[field.name].split())}
        if key := DOCUMENTED_KEYS.get(field.name):
            properties |= {key: properties[field.name], field.name: {**value, "deprecated": True}}
        if is_required(field):
            required.append(field.name)
        elif isinstance(field.default, (str, int, float, bool)):
            properties[field.name]["default"] = field.default
    return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}


def _value(hint: Any) -> dict[str, Any]:
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if dataclasses.is_dataclass(hint) and isinstance(hint, type):
        return _object(hint)
    if origin is typing.Literal:
        return {"enum": list(arguments)}
    if origin in (typing.Union, types.UnionType):
        return {"anyOf": [_value(argument) for argument in arguments if argument is not types.NoneType]}
    if origin is tuple:
        return {"type": "array", "items": _value(arguments[0])}
    if getattr(origin, "__name__", "") == "Mapping":
        return {"type": "object", "additionalProperties": _value(arguments[1])}
    return {} if hint is Any else {"type": PLAIN[hint]}


if __name__ == "__main__":
    write_atomic(FILE, text())
