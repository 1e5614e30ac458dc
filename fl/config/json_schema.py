"""Converts configuration dataclasses to JSON Schema: keys, types, defaults and ranges, but no rules across keys."""

import dataclasses
import re
import types
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, Union, get_args, get_origin

from fl.config import DOCUMENTED_KEYS, field_docs, type_hints
from fl.config.bounds import ShareOrCountRange, field_ranges
from fl.config.fields import is_required
from fl.config.spelling import STEMS, british

Schema = dict[str, Any]

DIALECT = "https://json-schema.org/draft/2020-12/schema"
PLAIN: Mapping[Any, str] = {int: "integer", float: "number", str: "string", bool: "boolean", Path: "string"}
_KEYWORDS = {"at_least": "minimum", "above": "exclusiveMinimum", "at_most": "maximum", "below": "exclusiveMaximum"}
_AMERICAN = {own: american for american, own in STEMS.items()}
_BRITISH = re.compile("|".join(sorted(_AMERICAN, key=len, reverse=True)) + r"|(?<=i)s(?=[ae]|ing)")


def table_schema(cls: type, overrides: Mapping[str, Schema | None] | None = None) -> Schema:
    """Return the schema of a table. ``overrides`` replaces the types of dotted keys; ``None`` leaves a key out."""
    docs, hints, overrides = field_docs(cls), type_hints(cls), overrides or {}
    properties, spellings, required = {}, {}, []
    for field in dataclasses.fields(cls):
        name, key = field.name, DOCUMENTED_KEYS.get(field.name, field.name)
        if not field.init or (hint := overrides.get(name, hints[name])) is None:
            continue
        nested = {path.partition(".")[2]: new for path, new in overrides.items() if path.startswith(f"{name}.")}
        value = dict(hint) if name in overrides else _value(hint, nested)
        if allowed := field_ranges(cls).get(name):
            value |= {_KEYWORDS[relation]: limit for relation, limit in allowed.limits.items()}
        if isinstance(allowed, ShareOrCountRange):
            value["anyOf"] = [{"type": "integer"}, {"type": "number", "maximum": 1}]
        properties[key] = {**value, "description": " ".join(docs[name].replace("``", "`").split())}
        if american := _american_pattern(key):
            spellings[american] = properties[key]
        if is_required(field):
            required.append(key)
        elif isinstance(field.default, (str, int, float)):
            properties[key]["default"] = field.default
        elif isinstance(field.default, tuple) and not any(map(dataclasses.is_dataclass, field.default)):
            properties[key]["default"] = list(field.default)
    return object_schema(properties, *required) | ({"patternProperties": spellings} if spellings else {})


def object_schema(properties: Schema, *required: str) -> Schema:
    """Return the schema of a table that has only these keys."""
    return {"type": "object", "properties": properties, "required": list(required), "additionalProperties": False}


def mapping_schema(value: Schema) -> Schema:
    """Return the schema of a table whose keys the user chooses."""
    return {"type": "object", "additionalProperties": value}


def _american_pattern(name: str) -> str | None:
    """Return a name's American spelling, if it differs. It is a pattern, so that editors accept but do not offer it."""
    american = _BRITISH.sub(lambda found: _AMERICAN.get(found[0], "z"), name)
    return f"^{american}$" if american != name == british(american) else None


def _value(hint: Any, overrides: Mapping[str, Schema | None]) -> Schema:
    origin, arguments = get_origin(hint), get_args(hint)
    hint = getattr(hint, "__supertype__", hint)  # of a NewType
    if dataclasses.is_dataclass(hint) and isinstance(hint, type):
        return table_schema(hint, overrides)
    if origin is Literal:
        others = [{"type": "string", "pattern": it} for it in map(_american_pattern, map(str, arguments)) if it]
        return {"anyOf": [{"enum": list(arguments)}, *others]} if others else {"enum": list(arguments)}
    if origin in (Union, types.UnionType):
        options = [_value(argument, overrides) for argument in arguments if argument is not types.NoneType]
        return options[0] if len(options) == 1 else {"anyOf": options}
    if origin in (tuple, list):
        return {"type": "array", "items": _value(arguments[0], overrides)}
    if origin in (dict, Mapping):
        return mapping_schema(_value(arguments[1], overrides))
    return {} if hint is Any else {"type": PLAIN[hint]}
