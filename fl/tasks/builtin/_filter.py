"""The criteria of ``task.filter``, and the count of the rows that each one excludes.

Shape letters: N rows.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Iterable, Sequence
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from fl.arrays import I64
from fl.data._grammar import Node, parse
from fl.errors import ConfigError

KEY, MAX_CRITERIA = "task.filter", 50
Mask = npt.NDArray[np.bool_]
Excluded = tuple[tuple[int, int], ...]
"""For each reason in turn, the numbers of rows and people that it excluded."""

_parse = functools.lru_cache(maxsize=256)(parse)


_NEWER_OPTIONS = ("filter", "formula", "contrasts", "by_site", "truncate", "keep_head", "tools_column")


def built_in_option(task: object, key: str) -> Any:
    """Return an option, or ``None`` if a custom class declares it, because that class gives it its own meaning."""
    task_class: type = type(task)
    return getattr(task, key) if _is_built_in(task_class, key) else None


@functools.lru_cache(maxsize=256)
def _is_built_in(task_class: type, key: str) -> bool:
    owner = next((cls for cls in task_class.__mro__ if key in inspect.get_annotations(cls)), object)
    return owner.__module__.startswith("fl.")


class _OwnAttribute:
    """A method, property or constant that an inherited ``__init__`` must not hide with an option's default."""

    def __init__(self, name: str, value: Any) -> None:
        self._name, self._value = name, value

    def __get__(self, task: object, cls: type) -> Any:
        if task is not None and self._name in vars(task):
            return vars(task)[self._name]
        return self._value.__get__(task, cls) if hasattr(type(self._value), "__get__") else self._value

    def __set__(self, task: object, value: object) -> None:
        if value is not None:
            vars(task)[self._name] = value


def keep_own_attributes(cls: Any) -> None:
    """Remove the options that are newer than 0.2.0 from a custom class that uses their names for something else."""
    custom = [base for base in cls.__mro__ if not base.__module__.startswith("fl.")]
    redeclares = False
    for key in _NEWER_OPTIONS:
        if not any(key in vars(base) for base in cls.__mro__ if base not in custom):
            continue
        owner = next((base for base in custom if key in {**vars(base), **inspect.get_annotations(base)}), None)
        if owner and "ClassVar" in str(inspect.get_annotations(owner).get(key, ClassVar)) and key in vars(owner):
            setattr(cls, key, _OwnAttribute(key, vars(owner)[key]))
            # The annotation applies if the class is then decorated as a dataclass, and the fields if it is not.
            cls.__annotations__ = {**inspect.get_annotations(cls), key: ClassVar[Any]}
            cls.__dataclass_fields__ = {name: it for name, it in cls.__dataclass_fields__.items() if name != key}
        elif owner is cls:
            redeclares = True
    if redeclares:
        _keep_field_order(cls)


def _keep_field_order(cls: Any) -> None:
    """Order a class's own fields as it declares them, although a built-in base now has one of their names.

    ``dataclasses`` places a field where the last base first names it, so a further base names all fields in order.
    """
    own = inspect.get_annotations(cls)
    inherited = [name for name in cls.__dataclass_fields__ if not (name in own and name in _NEWER_OPTIONS)]
    placeholders = [(name, ClassVar) for name in dict.fromkeys([*inherited, *own])]
    ordered = dataclasses.make_dataclass("Ordered", placeholders, frozen=True)
    members = {name: vars(ordered)[name] for name in ("__dataclass_fields__", "__dataclass_params__")}
    cls.__bases__ += (type("FieldOrder", (), members),)


def refuse_network(setting: object) -> None:
    """Raise ``ConfigError`` if the task of a network has a filter."""
    if setting:
        raise ConfigError(
            f"{KEY} applies to analyses and fl data describe, not to a network",
            hint='leave it out, or use the task "glm" or "gbdt"',
            key=KEY,
            public=True,
        )


def criteria(setting: str | Sequence[str] | None) -> list[Node]:
    """Parse a filter, or raise ``ConfigError``."""
    texts = [setting] if isinstance(setting, str) else setting or ()
    if len(texts) > MAX_CRITERIA:
        raise ConfigError(f"{KEY} has {len(texts)} criteria, and the limit is {MAX_CRITERIA}", hint="join some with &")
    return [_parse(text, f"criterion {n} of {KEY}" if len(texts) > 1 else KEY) for n, text in enumerate(texts, 1)]


def narrow(rows: I64, tests: Iterable[Mask], people_N: I64 | None = None) -> tuple[I64, Excluded]:
    """Return the rows that pass all tests, and what each test excluded of those that passed the earlier ones."""
    excluded = []
    for passes_N in tests:
        failed, rows = rows[~passes_N[rows]], rows[passes_N[rows]]
        excluded.append((len(failed), len(failed if people_N is None else np.unique(people_N[failed]))))
    return rows, tuple(excluded)
