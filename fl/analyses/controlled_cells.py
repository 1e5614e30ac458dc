"""The sets of rows that an estimate can describe by themselves, and that output control therefore checks.

An analysis lists them in ``Analysis._cells``. Sites count their people in the first sum, and the centre checks the
totals. A new kind of term needs only another ``Cell``.

Shape letters: N rows.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses.rows import Rows, TableSource
from fl.arrays import F64
from fl.data import tables
from fl.data.column_mapping import mapped_values
from fl.errors import RunError
from fl.system.text import counted

CELLS, SHARES = "people in cells", "shares of people"
"""The fields that a sum has if its query counts people; see ``fl.data.people_counts``."""

_MERGE = "merge levels with task.value_map"


@dataclasses.dataclass(frozen=True, slots=True)
class Cell:
    """A set of rows, with its name and the remedy for the error that too few people are in it."""

    what: str
    fix: str
    select: Callable[[Rows], npt.NDArray[np.bool_]]
    is_recoded: bool = False
    """Whether it is a value of a recoded column, which only a site's ``data.min_cell`` protects."""
    is_derived: bool = False
    """Whether a formula forms it, so that the table's columns do not show it."""

    def people(self, rows: Rows) -> int:
        return rows._count_people(self.select(rows))


ALL = Cell("a complete row", "add sites", lambda rows: np.ones(len(rows), np.bool_))


def check(cells: Sequence[Cell], people: Iterable[int], min_cell: int, *, checks_recoded: bool) -> None:
    """Refuse a cell with fewer than ``min_cell`` people, but not none. The error does not give the count."""
    for cell, count in zip(cells, people, strict=True):
        if 0 < count < min_cell and (checks_recoded or not cell.is_recoded):
            minimum = counted(min_cell, "person", "people")
            raise RunError(
                f"{cell.what} occurs in fewer than {minimum}, and estimates could disclose them", hint=cell.fix
            )


def of_columns(source: TableSource, columns: Iterable[str]) -> Iterator[Cell]:
    """Yield the levels of categorical and recoded columns, and the values of binary ones."""
    for column in columns:
        levels = source.classes if column == source.target else source.categories.get(column, ())
        for index, level in enumerate(levels):
            yield where(column, partial(np.equal, index), f"the level {column}[{tables.as_text(level)}]", _MERGE)
        if levels:
            continue
        if numbers := recoded(source.value_map, column):
            cells = [where(column, partial(np.equal, it), f"the value {it:g} of {column}", _MERGE) for it in numbers]
            is_other = partial(np.isin, test_elements=numbers, invert=True)
            cells.append(where(column, is_other, f"a value of {column} that is not recoded", _MERGE))
            yield from (dataclasses.replace(cell, is_recoded=True) for cell in cells)
        for parity in (0, 1):
            yield where(column, partial(binary, parity), f"one of the two values of {column}", "remove the column")


def where(column: str, test: Callable[[F64], npt.NDArray[np.bool_]], what: str, fix: str) -> Cell:
    """Return the cell of the rows whose value in a column is known and passes a test."""

    def select(rows: Rows) -> npt.NDArray[np.bool_]:
        is_known_N = ~np.isnan(rows[column])
        if is_known_N.all():
            return test(rows[column])
        is_selected_N = np.zeros(len(rows), np.bool_)
        is_selected_N[is_known_N] = test(rows[column][is_known_N])
        return is_selected_N

    return Cell(what, fix, select)


def recoded(value_map: Mapping[str, Any] | None, column: str) -> list[float]:
    """Return the numbers that a map puts in a column, if it turns a word into a number."""
    pairs = [(_number(old), _number(new)) for old, new in mapped_values(value_map, column)]
    has_words = any(old is None and new is not None for old, new in pairs)
    return sorted({new for _, new in pairs if new is not None}) if has_words else []


def _number(value: object) -> float | None:
    with contextlib.suppress(ValueError):
        return float(str(value))
    return None


def binary(parity: int, values_N: F64) -> npt.NDArray[np.bool_]:
    """Select one of two consecutive integers. In any other column select all rows, so that the cell is not small."""
    is_binary = len(values_N) and np.ptp(values_N) <= 1 and not (values_N % 1).any()
    return np.equal(values_N % 2, parity) if is_binary else np.ones(len(values_N), np.bool_)
