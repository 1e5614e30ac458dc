"""The criteria of ``task.filter``, and the count of the rows that each one excludes.

Shape letters: N rows.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import I64
from fl.data import people_counts
from fl.data.grammar import Node, parse
from fl.errors import ConfigError

KEY, MAX_CRITERIA = "task.filter", 50
Mask = npt.NDArray[np.bool_]
Excluded = tuple[tuple[int, int], ...]
"""For each reason in turn, the numbers of rows and people that it excluded."""

_parse = functools.lru_cache(maxsize=256)(parse)


_RESERVED_OPTIONS = ("filter", "formula", "contrasts", "by_site", "truncate", "keep_head", "tools_column")
"""Only a run file may set these, because the centre and the owner's review read them from its ``[task]`` table."""


def built_in_option(task: object, key: str) -> Any:
    """Return an option, or ``None`` if the task has no such built-in option, but at most its own of that name."""
    task_class: type = type(task)
    return getattr(task, key) if _is_built_in(task_class, key) else None


@functools.lru_cache(maxsize=256)
def _is_built_in(task_class: type, key: str) -> bool:
    owner = next((cls for cls in task_class.__mro__ if key in inspect.get_annotations(cls)), object)
    return owner.__module__.startswith("fl.")


def refuse_redefined_options(cls: type) -> None:
    """Refuse a custom class that declares a reserved option of its built-in base, or hides it with another member.

    Raises:
        ConfigError: Naming the class and the member.
    """
    built_in = [base for base in cls.__mro__ if base.__module__.startswith("fl.")]
    options = {key for base in built_in for key in inspect.get_annotations(base)}.intersection(_RESERVED_OPTIONS)
    for base in cls.__mro__:
        if base in built_in:
            continue
        if redefined := sorted(options.intersection({*vars(base), *inspect.get_annotations(base)})):
            raise ConfigError(
                f"{base.__name__}.{redefined[0]} redefines the built-in option task.{redefined[0]}",
                hint="rename it, or set that option in the run file",
                public=True,
            )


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
        excluded.append((len(failed), len(failed) if people_N is None else people_counts.distinct(people_N[failed])))
    return rows, tuple(excluded)
