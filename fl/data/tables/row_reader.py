"""Converts batches of cells for prediction, so that a row's values never depend on the other rows.

Training infers three things from a whole table: the decimal separator, the order of day and month, and the type of a
workbook's or JSON file's column. Here each cell is read on its own, and everything else is ``Table``'s code.

* A cell is read by its own type, and a number or date that shows its notation is read in that notation.
* An ambiguous value has one fixed reading: the given one, or else the separator in 11.250 is the decimal separator and
  01/03/2024 is 1 March. ``finish`` refuses the table unless its other values or its format confirm that reading.

So other rows can cause an error, but cannot change a result.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import datetime
import decimal
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64
from fl.data.tables import cells, days, notation
from fl.data.tables.batches import Batch
from fl.data.tables.rules import ColumnRules, mask
from fl.data.tables.table import Table
from fl.errors import TaskError


@dataclasses.dataclass(kw_only=True)
class _Findings:
    """What the values of one column have shown so far."""

    marks: set[notation.Mark] = dataclasses.field(default_factory=set)
    orders: set[days.Order] = dataclasses.field(default_factory=set)
    ambiguous_numbers: dict[notation.Mark, TaskError] = dataclasses.field(default_factory=dict)
    """The error for the first ambiguous number with each separator."""
    ambiguous_date: TaskError | None = None
    is_plain: bool = True
    """Whether Arrow could parse every batch without trimming it. This only selects a faster path."""


@dataclasses.dataclass(kw_only=True)
class RowReader:
    """Reads the columns of one table, batch by batch. Call ``finish`` before using any result."""

    path: Path
    rules: Mapping[str, ColumnRules]
    factors: Mapping[str, float]
    decimal: notation.Mark | None = None
    """The decimal separator of ambiguous numbers."""
    is_decimal_certain: bool = False
    """Whether ``decimal`` was given for this table, rather than for the tables of training."""
    date_order: days.Order | None = None
    _findings: dict[str, _Findings] = dataclasses.field(default_factory=lambda: collections.defaultdict(_Findings))
    _usual: notation.Mark | None = None

    def read(self, batch: Batch, column: str, convert: Callable[[Table], Any], dtype: Any = np.float64) -> Any:
        """Return a column of a batch as an array; ``convert`` reads the column from a table that has no other.

        Raises:
            TaskError: If a value is invalid; the message names the row.
        """
        self._usual, values = batch.usual, batch.columns[column]
        if not isinstance(values, list):
            return np.asarray(convert(_Column(self, column, values, batch.rows, self._findings[column])), dtype)
        result = np.empty(len(values), dtype)
        for indices, array in self._by_type(column, values, batch.rows):
            result[indices] = convert(_Column(self, column, array, batch.rows[indices], self._findings[column]))
        return result

    def finish(self) -> None:
        """Refuse ambiguous values whose reading the table does not confirm.

        Raises:
            TaskError: Naming the first one.
        """
        all_marks = {mark for found in self._findings.values() for mark in found.marks}
        for found in self._findings.values():
            marks = found.marks or all_marks or set(filter(None, [self.decimal or self._usual]))
            for mark, error in found.ambiguous_numbers.items():
                if not self.is_decimal_certain and marks != {self.decimal or mark}:
                    raise error
            if found.ambiguous_date and found.orders != {"day first"}:
                raise found.ambiguous_date

    def _by_type(self, column: str, values: Sequence[Any], rows: I64) -> Iterator[tuple[list[int], Any]]:
        """Yield the indices and the Arrow array of the cells of each type."""
        import pyarrow as pa

        groups: dict[Any, tuple[list[int], list[Any]]] = collections.defaultdict(lambda: ([], []))
        for index, given in enumerate(values):
            cell = given.astype("datetime64[us]") if isinstance(given, np.datetime64) else given
            cell = cell.item() if isinstance(cell, np.generic) else cell
            cell = float(cell) if isinstance(cell, decimal.Decimal) else cell
            if not (cell is None or isinstance(cell, str | int | float | datetime.date | datetime.time)):
                what = f"column {column} holds a value of type {type(cell).__name__} in row {rows[index]}"
                raise TaskError(f"{self.path}: {what}", hint="use one text, number or date per cell")
            kind = type(given if isinstance(given, np.floating) else cell)
            indices, members = groups[kind, type(cell) is int and abs(cell) > 2**53]
            indices.append(index)
            members.append(cell)
        is_text = column in self.rules and self.rules[column].is_text
        for (kind, _), (indices, members) in groups.items():
            if kind in (np.float16, np.float32):  # the type shows how a code or date was rounded
                yield indices, pa.array(np.array(members, kind), mask=np.isnan(members))
            else:
                yield indices, cells.to_arrow(members, is_number=False, is_text=is_text)


class _Column(Table):
    """A table of one column, which replaces the inference of notations."""

    def __init__(self, reader: RowReader, column: str, values: Any, rows: I64, findings: _Findings) -> None:
        rules = dataclasses.replace(reader.rules.get(column, ColumnRules()), warns=False)
        super().__init__(reader.path, {column: values}, keeps_empty=True, rules={column: rules})
        self.factors, self._rows, self._reader, self._findings = reader.factors, rows, reader, findings

    def _parse_numbers(self, column: str) -> F64:
        texts, found = self.columns[column], self._findings
        parsed = _parse_plain(texts) if found.is_plain else None
        if parsed is None:
            found.is_plain, texts = False, self._rules[column].parsable(texts)
            parsed = _parse_plain(texts)
        content, ends = _buffers(texts)
        marks = [mark for mark in notation.OTHER if parsed is None or mark.encode() in content]
        if parsed is None:
            parsed = self._parse_each(column, texts)
        for mark in marks:
            if mark not in found.marks and mask(notation.are_unambiguous(texts, mark)).any():
                found.marks.add(mark)
            is_thousands = self._reader.decimal == notation.OTHER[mark]
            if mark in found.ambiguous_numbers and not is_thousands:
                continue
            # Only a number with three digits after its separator can be ambiguous, and bytes are faster than patterns.
            places = np.flatnonzero(np.frombuffer(b"    " + content, np.uint8)[ends] == ord(mark))
            places = places[mask(notation.are_ambiguous(texts.take(places), besides=notation.OTHER[mark]))]
            if len(places) and mark not in found.ambiguous_numbers:
                found.ambiguous_numbers[mark] = self._ambiguous_number(column, int(places[0]), texts)
            if is_thousands:
                parsed = parsed.copy()
                parsed[places] = np.rint(1000 * parsed[places])
        return parsed

    def _parse_each(self, column: str, texts: Any) -> F64:
        """Parse numbers with thousands separators or special signs, each in its own notation."""
        from pyarrow import compute

        has_comma = mask(compute.match_substring(texts, ",")) & ~mask(notation.are_unambiguous(texts, "."))
        has_comma |= mask(notation.are_unambiguous(texts, ","))
        parsed = np.where(has_comma, notation.parse(texts, ",")[0], notation.parse(texts, ".")[0])
        if (is_invalid := np.isnan(parsed) & mask(texts.is_valid())).any():
            place = int(np.argmax(is_invalid))
            raise self._no_number(column, place, texts[place].as_py())
        return parsed

    def _ambiguous_number(self, column: str, place: int, texts: Any) -> TaskError:
        text = texts[place].as_py()
        why = f"which could be {text.replace('.', '').replace(',', '')} or {float(text.replace(',', '.'))}"
        hint = "name the decimal separator: --decimal . or --decimal ,"
        return self.refused(
            column, place, f"holds {text!r}", why, "holds an ambiguous number", hint=hint, problem="ambiguous"
        )

    def _date_orders(self, column: str, texts: Sequence[str]) -> Mapping[str, days.Order | None]:
        if self._reader.date_order:
            return dict.fromkeys(texts, self._reader.date_order)
        found, orders = self._findings, {text: days.order([text]) for text in texts}
        found.orders.update(filter(None, orders.values()))
        if found.ambiguous_date is None and (text := next(filter(days.is_ambiguous, texts), None)):
            distinct, index = self.distinct(column)
            place, why = int(np.argmax(index == distinct.index(text))), "which could start with the day or the month"
            hint = "pass --date-order day-first or --date-order month-first"
            error = self.refused(
                column, place, f"holds {text!r}", why, "holds an ambiguous date", hint=hint, problem="ambiguous"
            )
            found.ambiguous_date = error
        return {text: order or "day first" for text, order in orders.items()}


def _parse_plain(texts: Any) -> F64 | None:
    """Parse strings that are empty or have at most one point or comma; return ``None`` if there are others."""
    import pyarrow as pa
    from pyarrow import compute

    content, ends = _buffers(texts)
    if b"," in content:
        texts = compute.replace_substring(texts, ",", ".")
    if (is_empty := np.diff(ends, prepend=0) == 0).any():
        texts = compute.if_else(pa.array(is_empty), pa.scalar(None, pa.string()), texts)
    with contextlib.suppress(pa.ArrowInvalid):
        texts.slice(0, 64).cast(pa.float64())  # a cast is slow if many values fail
        return np.asarray(texts.cast(pa.float64()).to_numpy(zero_copy_only=False), np.float64)
    return None


def _buffers(texts: Any) -> tuple[bytes, npt.NDArray[np.int32]]:
    """Return the bytes of an Arrow array of strings, and the position at which each string ends."""
    _, offsets, content = texts.buffers()
    bounds = np.frombuffer(offsets, np.int32)[texts.offset : texts.offset + len(texts) + 1]
    return bytes(memoryview(content or b"")[bounds[0] : bounds[-1]]), bounds[1:] - bounds[0]
