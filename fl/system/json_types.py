"""Converts nested values to the types that JSON has."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any


def to_json_types(value: Any, convert: Callable[[Any], Any] | None = None, *, keep_keys: bool = False) -> Any:
    """Convert mappings to dictionaries, tuples to lists, and NaN and infinity to ``None``, at any depth.

    Args:
        value: The value, which is not modified.
        convert: First applied to each value, to unpack the caller's own types by one level.
        keep_keys: Leave the keys to ``json.dumps``, which spells ``None`` and ``True`` differently from ``str``.

    Example:
        >>> to_json_types({1: (math.inf, {3, 2})}, lambda item: sorted(item) if isinstance(item, set) else item)
        {'1': [None, [2, 3]]}
    """

    def visit(item: Any) -> Any:
        item = convert(item) if convert else item
        if isinstance(item, Mapping):
            return {key if keep_keys else str(key): visit(entry) for key, entry in item.items()}
        if isinstance(item, (list, tuple)):
            return [visit(entry) for entry in item]
        return None if isinstance(item, float) and not math.isfinite(item) else item

    return visit(value)
