"""Data for a task's own ``fit`` or ``evaluate`` whose length is not a number of examples, such as a path."""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import os
from collections.abc import Iterator, Mapping
from typing import Any

from fl.data import data_warnings
from fl.errors import FaultError
from fl.tasks.interface import opt_in

MAX_PARTS = 8
"""A longer dictionary or tuple may hold examples."""

TABLE_SUFFIXES = (".csv", ".csv.gz", ".tsv", ".parquet", ".jsonl", ".xlsx")

_FIX = "declare the class with site_weight=True, and return that number from site_weight(self, data)"
TRAINING = "the site's weight would be the length of the object that train_data returns, not its number of examples"
EVALUATION = (
    "the site's metrics would be weighted by the length of the object that evaluation_data returns, not by its number "
    "of examples"
)

_measured: contextvars.ContextVar[set[str]] = contextvars.ContextVar("uncounted parts")


@dataclasses.dataclass(frozen=True)
class Uncounted:
    """A reader's object, with the number that replaces its count. It has no items, so no check compares them."""

    source: Any
    part: str
    length: int

    def __len__(self) -> int:
        _measured.get(set()).add(self.part)
        return self.length


@contextlib.contextmanager
def recording() -> Iterator[set[str]]:
    """Collect the parts whose replaced count the enclosed code has used."""
    parts: set[str] = set()
    token = _measured.set(parts)
    try:
        yield parts
    finally:
        _measured.reset(token)


def kind_of(source: Any) -> str:
    """Describe an object whose length is plainly not a number of examples; empty for any other."""
    from torch.utils.data import DataLoader, Dataset

    if isinstance(source, str | bytes | os.PathLike):
        return "a path"
    if not isinstance(source, Mapping | list | tuple) or not source:
        return ""
    first = next(iter(source.values() if isinstance(source, Mapping) else source))
    if isinstance(first, DataLoader | Dataset) or hasattr(first, "column_names"):
        return "a collection of datasets"
    if len(source) > MAX_PARTS:
        return ""
    if isinstance(source, Mapping):
        return "" if 0 in source else "a dictionary"
    if isinstance(source, list):
        return _kind_of_list(source)
    has_columns = any(isinstance(part, list | tuple | str | os.PathLike) for part in source)
    return "a tuple of lists or paths" if has_columns else ""


def _kind_of_list(parts: list[Any]) -> str:
    if all(map(_is_table, parts)):
        return "a list of tables"
    is_pair = len(parts) == 2
    if is_pair and all(isinstance(part, list) for part in parts):
        return "a list of columns" if len(parts[0]) == len(parts[1]) > MAX_PARTS else ""
    dimensions = [getattr(part, "ndim", 0) for part in parts]
    if not all(dimensions):
        return ""
    is_aligned_pair = is_pair and len(parts[0]) == len(parts[1]) and parts[0].shape != parts[1].shape
    return "a list of columns" if is_aligned_pair or len(set(dimensions)) > 1 else ""


def _is_table(part: Any) -> bool:
    """Whether an object is a data frame, or the path of a table."""
    if isinstance(part, str | os.PathLike):
        return str(part).lower().endswith(TABLE_SUFFIXES)
    return hasattr(part, "columns")


def wrap(task: Any, source: Any, part: str, cause: str) -> Uncounted:
    """Count an object by the task's ``site_weight``, or else, where records are hidden, by its length.

    Raises:
        FaultError: If there is no count.
    """
    if part == "training" and (stated := opt_in.weight(task, source)):
        return Uncounted(source, part, stated)
    try:
        length = len(source)
    except TypeError as err:
        if part == "training":
            problem = "the training data has no length, so its number of examples is unknown"
            raise FaultError(problem, hint=_FIX, public=True) from err
        length = 1
    problem = TRAINING if part == "training" else EVALUATION
    hint = _FIX if part == "training" else "return a list with one item for each example, such as its file"
    data_warnings.refuse(f"{problem} ({cause})", public=problem, hint=hint)
    return Uncounted(source, part, length)
