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
from fl.data._grammar import Node, parse
from fl.errors import ConfigError

KEY, MAX_CRITERIA = "task.filter", 50
Mask = npt.NDArray[np.bool_]
Excluded = tuple[tuple[int, int], ...]
"""For each reason in turn, the numbers of rows and people that it excluded."""

_parse = functools.lru_cache(maxsize=256)(parse)


def built_in_option(task: object, key: str) -> Any:
    """Return an option, or ``None`` if a custom class declares it, because that class gives it its own meaning."""
    owner = next((cls for cls in type(task).__mro__ if key in inspect.get_annotations(cls)), object)
    return getattr(task, key) if owner.__module__.startswith("fl.") else None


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
