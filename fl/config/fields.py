"""Reads the fields of dataclasses."""

import dataclasses
from typing import Any


def field_values(instance: Any) -> dict[str, Any]:
    """Return the value of each field. Unlike ``dataclasses.asdict``, this neither copies nor converts the values."""
    return {field.name: getattr(instance, field.name) for field in dataclasses.fields(instance)}


def default_of(field: dataclasses.Field[Any]) -> Any:
    """Return a field's default, or ``dataclasses.MISSING``."""
    return field.default_factory() if callable(field.default_factory) else field.default


def is_required(field: dataclasses.Field[Any]) -> bool:
    """Whether a field has no default."""
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING
