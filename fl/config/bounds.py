"""Ranges of numeric fields, declared in their types, where the reference and the JSON Schema read them too.

A field is ``epochs: PositiveInt``, ``clip: Positive | None`` or ``rank: Annotated[int, Range(at_most=1024)]``, and its
class calls ``check_bounds`` in ``__post_init__``. Use ``fl.config.check_range`` for the items of a collection, and for
a bound that depends on another field.
"""

from __future__ import annotations

import functools
import inspect
import re
import sys
from collections.abc import Mapping
from typing import Annotated, Any, get_args

from fl.config import DOCUMENTED_KEYS, check_range, check_share_or_count


class Range:
    """The finite numbers that a field accepts."""

    # Not a dataclass: ``Annotated`` caches by equality, and would confuse the bounds 1 and 1.0 in messages.
    def __init__(
        self,
        *,
        at_least: float | None = None,
        above: float | None = None,
        at_most: float | None = None,
        below: float | None = None,
    ) -> None:
        limits = {"at_least": at_least, "above": above, "at_most": at_most, "below": below}
        self.limits = {name: limit for name, limit in limits.items() if limit is not None}

    def __str__(self) -> str:
        return ", ".join(f"{name.replace('_', ' ')} {limit}" for name, limit in self.limits.items()) or "finite"

    def check(self, key: str, value: float) -> None:
        """Raise ``ConfigError`` if the value is outside the range."""
        check_range(key, value, **self.limits)


class ShareOrCountRange(Range):
    """A fraction of the sites, or a number of them."""

    def __str__(self) -> str:
        return "a fraction above 0 and at most 1.0, or a count of at least 1"

    def check(self, key: str, value: float) -> None:
        check_share_or_count(key, value)


Finite = Annotated[float, Range()]
Positive = Annotated[float, Range(above=0)]
NonNegative = Annotated[float, Range(at_least=0)]
Share = Annotated[float, Range(at_least=0, at_most=1)]
PositiveShare = Annotated[float, Range(above=0, at_most=1)]
PositiveInt = Annotated[int, Range(at_least=1)]
NonNegativeInt = Annotated[int, Range(at_least=0)]
Port = Annotated[int, Range(at_least=1, at_most=65535)]
ShareOrCount = Annotated[int | float, ShareOrCountRange(above=0)]


def check_bounds(config: object, prefix: str = "", *, separator: str = "_") -> None:
    """Check each field of a dataclass that declares a range; ``None`` passes.

    Args:
        config: The instance.
        prefix: Precedes each key in messages, such as ``"training."``.
        separator: Joins the words of a key in messages.

    Raises:
        ConfigError: Naming key, value and bound.
    """
    cls: type = type(config)
    ranges = field_ranges(cls)
    if not ranges:
        raise TypeError(f"{cls.__name__} declares no range")
    for name, allowed in ranges.items():
        if (value := getattr(config, name)) is not None:
            allowed.check(prefix + DOCUMENTED_KEYS.get(name, name).replace("_", separator), value)


@functools.cache
def field_ranges(cls: type) -> Mapping[str, Range]:
    """Return the range of each field that has one. A field that a subclass redeclares without one inherits it."""
    ranges = {}
    for base in reversed(cls.__mro__):
        namespace = getattr(sys.modules.get(base.__module__), "__dict__", {})
        for name, hint in inspect.get_annotations(base).items():
            if isinstance(hint, str):
                # Other annotations stay unevaluated: that is slow, and fails for imports under ``TYPE_CHECKING``.
                named = map(namespace.get, re.findall(r"\w+", hint))
                if not any(value is Range or _range_of(value) for value in named):
                    continue
                hint = namespace.get(hint.removesuffix(" | None")) or eval(hint, namespace)  # noqa: S307 - source code
            if allowed := _range_of(hint):
                ranges[name] = allowed
    return ranges


def _range_of(hint: Any) -> Range | None:
    return hint if isinstance(hint, Range) else next(filter(None, map(_range_of, get_args(hint))), None)
