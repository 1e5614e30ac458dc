"""Two tables, such as a training and a test file, presented as one."""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64
from fl.data.tables import words
from fl.data.tables.table import Table
from fl.errors import TaskError


class ConcatenatedTable(Table):
    """The rows of ``first``, followed by those of ``second``.

    Each file keeps its own format and notation, and errors name the file and the row within it. Rows cannot be dropped
    any more, and neither table may be lenient.
    """

    def __init__(self, first: Table, second: Table) -> None:
        self.first, self.second = self._tables = first, second
        self.path, self.is_lenient, self.num_rows = first.path, False, first.num_rows + second.num_rows
        self.skipped_empty_rows = first.skipped_empty_rows or second.skipped_empty_rows

    @property
    def format_description(self) -> str:
        return f"{self.first.format_description}; {self.second.path.name}: {self.second.format_description}"

    def row(self, place: int) -> int:
        table, place = self._locate(place)
        return table.row(place)

    def numbers(self, column: str, *, warns: bool = True) -> F64:
        return np.concatenate([table.numbers(column, warns=warns) for table in self._tables])

    def codes(self, column: str, classes: Sequence[words.Value]) -> I64:
        return np.concatenate([table.codes(column, classes) for table in self._tables])

    def choices(self, column: str, categories: Sequence[words.Value], *, warns: bool = True) -> F64:
        return np.concatenate([table.choices(column, categories, warns=warns) for table in self._tables])

    def booleans(self, column: str) -> F64:
        return np.concatenate([table.booleans(column) for table in self._tables])

    def days(self, column: str, since: datetime.date, *, with_time: bool = False) -> F64:
        return np.concatenate([table.days(column, since, with_time=with_time) for table in self._tables])

    def timestamps(self, column: str) -> npt.NDArray[np.datetime64]:
        return np.concatenate([table.timestamps(column) for table in self._tables])

    def keys(self, column: str) -> I64:
        """Return an integer key for each row; a value has the same key in both files."""
        numbers: dict[str, int] = {}
        parts = []
        for table in self._tables:
            _, first, places = np.unique(table.keys(column), return_index=True, return_inverse=True)
            names = (
                words.normalise(str(words.as_text(value))) for value in table.texts(column).take(first).to_pylist()
            )
            parts.append(np.array([numbers.setdefault(name, len(numbers)) for name in names], np.int64)[places])
        return np.concatenate(parts)

    def texts(self, column: str) -> Any:
        """Return a column's Arrow array; as strings if the files store it in incompatible types."""
        import pyarrow as pa

        parts = [pa.table({"values": table.texts(column)}) for table in self._tables]
        try:
            return pa.concat_tables(parts, promote_options="permissive")["values"]
        except pa.ArrowException:
            return pa.array(
                [words.as_text(value) for part in parts for value in part["values"].to_pylist()], pa.string()
            )

    def empty(self, column: str, place: int, *, hint: str | None = None) -> TaskError:
        table, place = self._locate(place)
        return table.empty(column, place, hint=hint)

    def no_target(self, column: str, place: int) -> TaskError:
        table, place = self._locate(place)
        return table.no_target(column, place)

    def refused(self, column: str, place: int, *args: str, **options: Any) -> TaskError:
        table, place = self._locate(place)
        return table.refused(column, place, *args, **options)

    def _locate(self, place: int) -> tuple[Table, int]:
        return (self.first, place) if place < self.first.num_rows else (self.second, place - self.first.num_rows)
