"""Loads configuration: each TOML table is a frozen dataclass that validates itself on construction.

A config class declares its keys as annotated fields, with the ranges of ``fl.config.bounds``, and checks them in
``__post_init__``. ``load`` builds such an object from a mapping, and rejects unknown keys with a suggestion.
``to_dict`` is its inverse, used to store a resolved configuration.

pydantic is not used, because both processes of an idle site load configuration, and it would add 8 % to their memory.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import itertools
import math
import re
import sys
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

from fl.config import key_matching, names
from fl.config.fields import is_required
from fl.config.toml import Retyped, RetypedBool, RetypedFloat, RetypedInt
from fl.config.toml import read_toml as read_toml
from fl.errors import ConfigError

T = TypeVar("T")

SITE_NAME = names.SITE.pattern
"""The pattern of a site ID."""

DOCUMENTED_KEYS: Mapping[str, str] = {
    "question_epsilon": "query_epsilon",
    "questions_per_day": "queries_per_day",
    "teaches": "description",
}
"""By field name, the documented key where the two differ.

``to_dict`` writes the field name, because its output is stored and digested, so ``load`` accepts both. Add no entry.
"""


def check_site_name(name: str) -> str:
    """Return the name if it is a valid site ID.

    Raises:
        ConfigError: If it has invalid characters or is too long.
    """
    return names.SITE.check(name)


def load(cls: type[T], values: Mapping[str, Any], *, table: str = "") -> T:
    """Build an instance of ``cls`` from a table.

    Args:
        cls: A dataclass whose fields are the keys; a field that is itself a dataclass is a sub-table.
        values: The table.
        table: Its dotted name, for messages; empty at the top of a file, where American spellings are converted.

    Raises:
        ConfigError: On an unknown or missing key, a wrong type, or a value out of its range.
    """
    if table:
        return _load(cls, values, table)
    keys = keys_of(typing.cast(type, cls))
    with key_matching.suggesting(lambda: keys, values):
        return _load(cls, key_matching.respelled(values, keys), table)


def _load(cls: type[T], values: Mapping[str, Any], table: str) -> T:
    assert dataclasses.is_dataclass(cls)
    hints = type_hints(cls)
    fields = {field.name: field for field in dataclasses.fields(cls) if field.init}
    documented = {DOCUMENTED_KEYS.get(name, name): name for name in fields}
    arguments = {}
    for key in values:
        if key not in fields and key not in documented:
            raise key_matching.unknown_key(str(key), table, {name: key for key, name in documented.items()})
    for key, value in values.items():
        name = documented.get(key, key)
        if name != key and name in values:
            raise ConfigError(
                f"{dotted(table, key)} is also set under its stored name, {name}",
                hint=f"remove {name}",
                code="duplicate",
                key=dotted(table, key),
            )
        arguments[name] = _convert(hints[name], value, dotted(table, key))
    for name, field in fields.items():
        if name not in arguments and is_required(field):
            raise ConfigError(
                f"{dotted(table, name)} is missing",
                hint=first_sentence(cls, name),
                code="missing_key",
                key=dotted(table, name),
            )
    return typing.cast(T, cls(**arguments))


def to_dict(config: Any) -> dict[str, Any]:
    """Convert a config object to dicts, lists, strings and numbers, omitting keys that are ``None``."""

    def plain(value: Any) -> Any:
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return to_dict(value)
        if isinstance(value, Mapping):
            return {str(key): plain(item) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [plain(item) for item in value]
        return str(value) if isinstance(value, (Path, datetime.date)) else value

    return {
        field.name: plain(getattr(config, field.name))
        for field in dataclasses.fields(config)
        if field.init and getattr(config, field.name) is not None
    }


def unknown(kind: str, name: str, known: Iterable[str]) -> ConfigError:
    """Return the error for an unknown name, with the closest known name as the hint."""
    close = key_matching.closest(name, known := sorted(known))
    hint = f"did you mean {close}?" if close else f"known: {', '.join(known) or 'none'}"
    return ConfigError(f"unknown {kind} {name}", hint=hint, code="unknown_name")


@functools.cache
def keys_of(cls: Any, table: str = "", parents: tuple[type, ...] = ()) -> key_matching.Keys:
    """Return the documented keys of a config class and of its sub-tables."""
    keys: dict[str, Any] = {}
    for field in (field for field in dataclasses.fields(cls) if field.init):
        key, members = dotted(table, DOCUMENTED_KEYS.get(field.name, field.name)), [type_hints(cls)[field.name]]
        for member in members:  # grows, to reach the items of an optional list
            members += get_args(member) if get_origin(member) in (Union, types.UnionType, Literal, tuple, list) else ()
        tables: list[Any] = [member for member in members if dataclasses.is_dataclass(member) and member not in parents]
        keys[key] = tables + [member for member in members if isinstance(member, str) and str not in members]
        for member in tables:
            keys |= keys_of(member, key, (*parents, cls))
    return keys


@contextlib.contextmanager
def located(location: str) -> Iterator[None]:
    """Prefix the message of a ``ConfigError`` with a file or key."""
    try:
        yield
    except ConfigError as err:
        raise ConfigError(f"{location}: {err.message}", hint=err.hint, code=err.code, key=err.key) from err


def dotted(table: str, key: str) -> str:
    """Prefix ``key`` with its table's name."""
    return f"{table}.{key}" if table else key


def check_range(
    name: str,
    value: float | None,
    *,
    at_least: float | None = None,
    above: float | None = None,
    at_most: float | None = None,
    below: float | None = None,
) -> None:
    """Refuse a number outside its range; ``None`` passes.

    Raises:
        ConfigError: Naming key, value and bound.
    """
    if value is None:
        return
    bounds = [
        ("at least", at_least, at_least is None or value >= at_least),
        ("above", above, above is None or value > above),
        ("at most", at_most, at_most is None or value <= at_most),
        ("below", below, below is None or value < below),
    ]
    if not math.isfinite(value):
        raise ConfigError(f"{name} is {value}, must be a finite number", code="not_finite", key=name)
    for relation, bound, is_satisfied in bounds:
        if not is_satisfied:
            raise ConfigError(f"{name} is {value}, must be {relation} {bound}", code="out_of_range", key=name)


def check_share_or_count(name: str, value: int | float) -> None:
    """Refuse a value that is neither a float fraction in (0, 1] nor an integer count of at least 1."""
    if isinstance(value, float):
        check_range(name, value, above=0, at_most=1)
    else:
        check_range(name, value, at_least=1)


def share_or_count(value: int | float, whole: int) -> int:
    """Resolve a fraction of ``whole`` (a float; rounded up, at least 1) or a count (an integer) to a count."""
    return max(1, math.ceil(value * whole - 1e-9)) if isinstance(value, float) else int(value)


def first_sentence(cls: type, field: str) -> str | None:
    """Return the first line of a field's docstring without markup, or ``None``."""
    doc = field_docs(cls).get(field)
    return doc.split("\n", 1)[0].rstrip(".").replace("``", "") if doc else None


def field_docs(cls: type) -> dict[str, str]:
    """Return the docstring of each field of a config class, for hints and the reference pages."""
    docs: dict[str, str] = {}
    for base in reversed(cls.__mro__):
        docs |= _own_field_docs(base)
    return docs


@functools.cache
def _own_field_docs(cls: type) -> dict[str, str]:
    """Cached for each base class, because finding a class's source parses its whole module."""
    import ast
    import inspect
    import textwrap

    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(cls)))
    except (OSError, TypeError):
        return {}
    docs = {}
    body = typing.cast(ast.ClassDef, tree.body[0]).body
    for statement, after in itertools.pairwise(body):
        match statement, after:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(doc))):
                docs[name] = inspect.cleandoc(doc)
    return docs


@functools.cache
def type_hints(cls: type) -> dict[str, Any]:
    """Return the field types; cached, because reading a journal loads one dataclass per event."""
    return get_type_hints(cls)


def resolve_types() -> None:
    """Cache ``type_hints`` for all imported dataclasses of ``fl``, so that forked processes inherit them."""
    for module in [module for name, module in sys.modules.items() if name.startswith("fl.")]:
        for cls in list(vars(module).values()):
            if isinstance(cls, type) and dataclasses.is_dataclass(cls):
                with contextlib.suppress(NameError):  # a TYPE_CHECKING import, so not a config class
                    type_hints(cls)


def _convert(hint: Any, value: Any, name: str) -> Any:
    """Convert ``value`` to a field's type. TOML types stay distinct: ``true`` is not a number."""
    hint = getattr(hint, "__supertype__", hint)  # of a NewType
    if isinstance(value, Retyped):
        value = as_typed(hint, value, name)
    if isinstance(hint, type) and dataclasses.is_dataclass(hint):
        if isinstance(value, hint):
            return value
        if not isinstance(value, Mapping):
            raise ConfigError(f"{name} is {value!r}, must be a table", code="wrong_type", key=name)
        return load(hint, value, table=name)
    origin = get_origin(hint)
    if origin in (Union, types.UnionType):
        return _convert_union([arg for arg in get_args(hint) if arg is not type(None)], value, name)
    if origin is Literal:
        if value not in get_args(hint):
            hinted = unknown("value", f"{value}", [str(arg) for arg in get_args(hint)])
            raise ConfigError(
                f"{name} is {value!r}, which is not an allowed value", hint=hinted.hint, code="invalid_value", key=name
            )
        return value
    if origin in (tuple, list):
        if not isinstance(value, (list, tuple)):
            raise ConfigError(f"{name} is {value!r}, must be a list", code="wrong_type", key=name)
        item = get_args(hint)[0]
        return origin(_convert(item, entry, f"{name}[{i}]") for i, entry in enumerate(value))
    if origin in (dict, Mapping) or hint in (dict, Mapping) or getattr(origin, "__name__", "") == "Mapping":
        if not isinstance(value, Mapping):
            raise ConfigError(f"{name} is {value!r}, must be a table", code="wrong_type", key=name)
        item_type = (get_args(hint) or [Any])[-1]
        convert = _convert if _has_dataclass(item_type) else as_typed
        return {key: convert(item_type, item, dotted(name, str(key))) for key, item in value.items()}
    return _convert_scalar(hint, value, name)


def _has_dataclass(hint: Any) -> bool:
    """Whether a type is a dataclass, or a dictionary of them."""
    return _has_dataclass(get_args(hint)[-1]) if get_origin(hint) is dict else dataclasses.is_dataclass(hint)


def _convert_union(options: list[Any], value: Any, name: str) -> Any:
    """Convert to the first type that fits. An exact match wins, so that 1 stays a count and 1.0 a fraction."""
    if type(value) in options:
        return value
    errors: list[ConfigError] = []
    for option in options:
        try:
            return _convert(option, value, name)
        except ConfigError as err:
            errors.append(err)
    if len(errors) == 1:
        raise errors[0]
    of_types = [err for option, err in zip(options, errors, strict=True) if get_origin(option) is not Literal]
    if isinstance(value, (list, tuple, Mapping)) and len(of_types) == 1 and of_types[0].key != name:
        raise of_types[0]  # the list or table is the right choice, and one of its items is wrong
    description = " or ".join(_describe_type(option) for option in options)
    raise ConfigError(f"{name} is {value!r}, must be {description}", code="wrong_type", key=name)


_NUMBERS: Mapping[type, set[type]] = {RetypedBool: {bool}, RetypedInt: {int, float}, RetypedFloat: {float}}


def as_typed(hint: Any, value: Any, name: str) -> Any:
    """Refuse a value, at any depth, that YAML converted implicitly, unless the field expects that type."""
    if isinstance(value, Retyped):
        is_number = not _NUMBERS[type(value)].isdisjoint({hint, *get_args(hint)})
        # YAML reads ``010`` as 8, but its author probably meant 10.
        is_octal = re.fullmatch(r"[-+]?0[0-9_]+", value.typed) and int(value.typed) != value.number
        if is_number and not is_octal:
            return value.number
        quoted = f'quote it: "{value.typed}"'
        if is_number:
            quoted = f"write {int(value.typed)} or {value.plain}"
        elif hint is Any:
            quoted += f"; or write {value.plain}"
        raise ConfigError(
            f"{name} is {value.typed}, which YAML reads as {value.plain}", hint=quoted, code="ambiguous_yaml", key=name
        )
    if isinstance(value, Mapping):
        for key, item in value.items():
            as_typed(Any, item, dotted(name, str(key)))
    elif isinstance(value, (list, tuple)):
        for number, item in enumerate(value):
            as_typed(Any, item, f"{name}[{number}]")
    return value


def _convert_scalar(hint: Any, value: Any, name: str) -> Any:
    if hint is Any:
        return as_typed(Any, value, name)
    if hint is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if hint is Path and isinstance(value, (str, Path)):
        return Path(value)
    if isinstance(hint, type) and isinstance(value, hint) and (hint is bool or not isinstance(value, bool)):
        return value
    raise ConfigError(f"{name} is {value!r}, must be {_describe_type(hint)}", code="wrong_type", key=name)


def _describe_type(hint: Any) -> str:
    hint = getattr(hint, "__supertype__", hint)  # of a NewType
    if get_origin(hint) is Literal:
        return " or ".join(repr(arg) for arg in get_args(hint))
    if get_origin(hint) in (tuple, list):
        return "a list"
    description = {int: "an integer", float: "a number", str: "a string", bool: "true or false", Path: "a path"}
    return description.get(hint, getattr(hint, "__name__", str(hint)))
