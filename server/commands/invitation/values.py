"""Reads the operator's chart values for an invitation, and refuses those that are the owner's to set."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.config import unknown
from fl.config.toml import Retyped
from fl.config.yaml import read_yaml
from fl.errors import ConfigError

OPERATOR_KEYS = (
    "image",
    "imagePullSecrets",
    "resources",
    "tasks.image",
    "tasks.imagePullSecrets",
    "tasks.resources",
    "serving.image",
    "gpu.count",
    "storage.size",
    "storage.storageClassName",
    "logFormat",
)
"""None of these changes the policy, the offered data or the isolation of tasks, or holds a secret."""

_WORD = re.compile(r"[A-Za-z0-9._:/+-]{0,255}")
"""The chart writes some values into its manifests without quotes."""

_JSON_TYPES = {dict: {"object"}, list: {"array"}, str: {"string"}, int: {"integer", "number"}, float: {"number"}}


def read(paths: Sequence[Path], chart: Path) -> dict[str, Any]:
    """Return the merged values of these files, of which later ones take precedence.

    Raises:
        ConfigError: If a value is invalid, or not among ``OPERATOR_KEYS``.
    """
    schema = json.loads((chart / "values.schema.json").read_bytes())
    values: dict[str, Any] = {}
    for path in paths:
        content = read_yaml(path)
        try:
            _check(content, schema, "")
        except ConfigError as err:
            raise ConfigError(f"{path}: {err.message}", hint=err.hint) from err
        values = merge(values, content)
    return values


def merge(base: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merge as Helm does: mappings key by key, while anything else is replaced."""
    merged = dict(base)
    for key, value in overrides.items():
        merged[key] = merge(merged.get(key, {}), value) if isinstance(value, dict) else value
    return merged


def flatten(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each value with its dotted key."""
    for key, value in values.items():
        if isinstance(value, dict):
            yield from flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _check(value: Any, schema: Mapping[str, Any], key: str) -> None:
    """Apply the parts of JSON Schema that the chart uses for ``OPERATOR_KEYS``, because the operator needs no Helm."""
    if key and not any(f"{key}.".startswith(f"{own}.") or own.startswith(f"{key}.") for own in OPERATOR_KEYS):
        raise ConfigError(
            f"an invitation cannot set {key}",
            hint=f"leave it to the owner's fl-site.yaml; an invitation can set {', '.join(OPERATOR_KEYS)}",
        )
    types = [schema["type"]] if isinstance(schema["type"], str) else schema["type"]
    if isinstance(value, Retyped) or _JSON_TYPES.get(type(value), set()).isdisjoint(types):
        raise ConfigError(f"{key} must be of type {' or '.join(types)}", hint="quote a string that looks like a number")
    if isinstance(value, dict):
        prefix = f"{key}." if key else ""
        known = schema.get("properties", {})
        for name, member in value.items():
            member_schema = known.get(name) or schema.get("additionalProperties")
            if not member_schema or not _WORD.fullmatch(name):
                raise unknown("value of fl-site:", prefix + name[:80], (prefix + other for other in known))
            _check(member, member_schema, prefix + name)
    elif isinstance(value, list):
        for member in value:
            _check(member, schema["items"], key)
    elif not _is_valid(value, schema) or (key.endswith(".tag") and value == "latest"):
        raise ConfigError(f"{key} has an invalid value", hint=schema.get("description"))


def _is_valid(value: str | float, schema: Mapping[str, Any]) -> bool:
    if not isinstance(value, str):
        return bool(schema.get("minimum", 0) <= value <= schema.get("maximum", value))
    if value not in schema.get("enum", [value]) or len(value) < schema.get("minLength", 0):
        return False
    return bool(_WORD.fullmatch(value) and re.search(schema.get("pattern", ""), value))
