"""Build read models from stored rows."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

View = TypeVar("View", bound="DataclassInstance")


def from_row(view: type[View], row: object, /, **derived: object) -> View:
    """Build a read model. Each field that is not given, even one with a default, is copied from ``row``."""
    copied = {field.name: getattr(row, field.name) for field in dataclasses.fields(view) if field.name not in derived}
    return view(**copied, **derived)
