"""One table that has been read: its columns as numbers, classes, truths, days, choices and keys."""

from __future__ import annotations

import datetime
import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import F64, I64
from fl.errors import TaskError
from fl.tasks.tables import days, notation, words

MARKS = {".": "decimal point", ",": "decimal comma"}


class Table:
    """Some columns of a table, under the names that the run file uses.

    Rows in which all of these are empty are left out, as spreadsheets save them below the last one.

    Args:
        path: The file.
        columns: ``pyarrow`` arrays of equal length, by name.
        numbers: Which of them the run file takes for numbers; they may still be texts.
        form: How the file is written, in words.
        left_out: What of it was passed over, in words.
        decimal: What separates decimals where no number of the file tells.
        usual: Without ``decimal``: what does so in most files of this kind. A number with the other mark is refused
            then, and without this one, too, if it could be read in two ways.
        keeps_empty: Keep the rows in which all of these columns are empty.
    """

    def __init__(
        self,
        path: Path,
        columns: Mapping[str, Any],
        *,
        numbers: Iterable[str] = (),
        form: Sequence[str] = (),
        left_out: Sequence[str] = (),
        decimal: notation.Mark | None = None,
        usual: notation.Mark | None = None,
        keeps_empty: bool = False,
    ) -> None:
        self.path = path
        self._columns = {name: _plain(values) for name, values in columns.items()}
        self._numbers = [name for name in numbers if name in self._columns]
        self._form, self._left_out = list(form), list(left_out)
        self._given, self._usual = decimal, usual
        self.factors: Mapping[str, float] = {}
        """What numbers of a column are multiplied by, where the file has another unit than the run file."""
        self._rows: I64 | None = None
        if not keeps_empty:
            self._drop_empty_rows()
        self.num_rows = len(next(iter(self._columns.values())))

    @property
    def read_as(self) -> str:
        """How the file was read and what was left out: ``semicolon, decimal comma, cp1252; 2 title rows left out``."""
        form = list(self._form)
        if any(notation.has_marks(texts) for texts in self._texts.values()):
            form.insert(1, "decimal point or comma by column" if self._is_mixed else MARKS[self._decimal])
        return "; ".join([", ".join(form), *(f"{what} left out" for what in self._left_out)])

    def row(self, place: int) -> int:
        """The number of a row in the file, from 1, by its place among those that were read."""
        return place + 1 if self._rows is None else int(self._rows[place])

    def numbers(self, column: str) -> F64:
        """A column as numbers, shape ``(N,)``; NaN where the value is missing.

        Raises:
            TaskError: If a value is no finite number, or can be read as two; with its row.
        """
        import pyarrow as pa

        values = self._columns[column]
        if column in self._texts or pa.types.is_string(values.type):
            texts = self._texts.get(column, values)
            array, wrong = notation.parse(texts, self._mark_of(column, texts))
            if wrong is not None:
                raise self._no_number(column, wrong, texts[wrong].as_py())
        else:
            array = self._cast(column, values)
        if np.isinf(array).any():
            place = int(np.argmax(np.isinf(array)))
            raise self.refused(
                column, place, f"holds {array[place]}", "which is not finite", "holds a number that is not finite"
            )
        return array * self.factors[column] if column in self.factors else array

    def codes(self, column: str, classes: Sequence[str]) -> I64:
        """A column of class names as their places in ``classes``, shape ``(N,)``.

        Raises:
            TaskError: If a value is missing or none of the classes; with its row.
        """
        find = words.places(classes)
        codes, values = self._by_value(column, lambda text: -1 if (place := find(text)) is None else place, missing=-1)
        if (codes < 0).any():
            row = int(np.argmax(codes < 0))
            text = words.as_text(values(row))
            if words.is_missing(text):
                raise self.empty(column, row, hint="fill it, or delete the row if it is a total or a note")
            raise self.refused(
                column,
                row,
                f"holds {text!r}",
                "which is none of the classes",
                "holds none of the classes",
                hint=f"task.classes names {', '.join(classes)}",
            )
        return codes.astype(np.int64)

    def choices(self, column: str, categories: Sequence[str]) -> F64:
        """A column of categories as their places, ``len(categories)`` for any other text; NaN where it is missing."""
        find = words.places(categories)

        def choice(text: str) -> float:
            place = find(text)
            if place is None:
                return np.nan if words.is_missing(text) else len(categories)
            return place

        return self._by_value(column, choice, missing=np.nan)[0]

    def truths(self, column: str) -> F64:
        """A column of yes and no, in any spelling, as 1 and 0; NaN where the value is missing.

        Raises:
            TaskError: If a value is neither; with its row.
        """

        def number(text: str) -> float:
            is_true = words.truth(text)
            if is_true is None:
                return np.nan if words.is_missing(text) else -1
            return float(is_true)

        truths, values = self._by_value(column, number, missing=np.nan)
        if (truths == -1).any():
            row = int(np.argmax(truths == -1))
            what = "neither yes nor no"
            raise self.refused(column, row, f"holds {values(row)!r}", f"which is {what}", f"holds {what}")
        return truths

    def days(self, column: str, since: datetime.date) -> F64:
        """A column of dates as days since one, shape ``(N,)``; NaN where the value is missing.

        Raises:
            TaskError: If a value is no date, or can be read as two; with its row.
        """
        import pyarrow as pa

        if pa.types.is_temporal(self._columns[column].type):
            self._columns[column] = self._columns[column].cast(pa.date32(), safe=False)
        texts = [text for text in self._distinct(column) if not words.is_missing(text)]
        order = days.order(texts)
        found, values = self._by_value(
            column,
            lambda text: days.since(text, since, order) if not words.is_missing(text) else np.nan,
            missing=np.nan,
        )
        if np.isinf(found).any():
            row = int(np.argmax(np.isinf(found)))
            text = str(values(row))
            if order is None and days.since(text, since, "day first") != np.inf:
                raise self.refused(
                    column,
                    row,
                    f"holds {text!r}",
                    "which begins with the day or with the month",
                    "holds a date that begins with the day or with the month",
                    hint="write dates as 2024-03-01",
                )
            raise self.refused(
                column,
                row,
                f"holds {text!r}",
                "which is no date with four digits for the year",
                "holds something else than a date",
                hint="write dates as 2024-03-01",
            )
        return found

    def keys(self, column: str) -> I64:
        """A number for each row, the same where the column holds the same text, whatever its case.

        Raises:
            TaskError: If a value is missing; with its row.
        """
        numbers: dict[str, int] = {}
        keys, _ = self._by_value(column, lambda text: numbers.setdefault(words.plain(text), len(numbers)), missing=-1)
        missing = numbers.get("", -1)
        if (is_missing := (keys < 0) | (keys == missing)).any():
            raise self.empty(column, int(np.argmax(is_missing)), hint="each row needs one, or none keeps its place")
        return keys.astype(np.int64)

    def texts(self, column: str) -> Any:
        """A column as it was read, for a copy of it."""
        return self._columns[column]

    def empty(self, column: str, place: int, *, hint: str | None = None) -> TaskError:
        """The error that a value is missing where there must be one."""
        what = f"column {column} is empty in row {self.row(place)}"
        return TaskError(f"{self.path}: {what}", hint=hint, public=f"{what}; {hint}" if hint else what)

    def refused(
        self, column: str, place: int, holds: str, why: str, public: str, *, hint: str | None = None
    ) -> TaskError:
        """The error that a value does not fit; ``public`` says so without it."""
        row = self.row(place)
        return TaskError(
            f"{self.path}: column {column} {holds} in row {row}, {why}",
            hint=hint,
            public=f"column {column} {public} in row {row}",
        )

    @functools.cached_property
    def _texts(self) -> dict[str, Any]:
        """Columns of numbers that are still texts, trimmed."""
        import pyarrow as pa

        are_texts = (name for name in self._numbers if pa.types.is_string(self._columns[name].type))
        return {name: notation.trimmed(self._columns[name]) for name in are_texts}

    @functools.cached_property
    def _marks(self) -> dict[str, notation.Mark]:
        """The decimal marks of the columns whose numbers tell theirs."""
        return {name: mark for name, texts in self._texts.items() if (mark := notation.decimal_mark([texts]))}

    @functools.cached_property
    def _is_mixed(self) -> bool:
        """Whether columns differ, as when they were pasted from two programs; a mark in few numbers is a slip."""
        if len({*self._marks.values()}) < 2:
            return False
        return len({mark for name, mark in self._marks.items() if notation.is_usual(self._texts[name], mark)}) > 1

    @functools.cached_property
    def _decimal(self) -> notation.Mark:
        marks = {*self._marks.values()}
        told = notation.decimal_mark(self._texts.values()) if len(marks) > 1 else next(iter(marks), None)
        if mark := told or self._given:
            return mark
        for column, texts in self._texts.items():
            self._refuse_doubtful(column, texts, besides=self._usual)
        return self._usual or "."

    def _mark_of(self, column: str, texts: Any) -> notation.Mark:
        if not self._is_mixed:
            return self._decimal
        if self._given and notation.doubtful(texts, besides=None) is not None:
            return self._given
        self._refuse_doubtful(column, texts, besides=None)  # one slip of the hand must not decide what 11.250 is
        return notation.decimal_mark([texts]) or "."

    def _refuse_doubtful(self, column: str, texts: Any, *, besides: notation.Mark | None) -> None:
        if (place := notation.doubtful(texts, besides=besides)) is not None:
            text = texts[place].as_py()
            whole, split = text.replace(".", "").replace(",", ""), text.replace(",", ".").rstrip("0")
            raise self.refused(
                column,
                place,
                f"holds {text!r}",
                f"which is {whole} or {split}",
                "holds a number that can be read with thousands or with decimals",
                hint="save it without separators of thousands, or set task.decimal to what separates decimals",
            )

    def _cast(self, column: str, values: Any) -> F64:
        import pyarrow as pa

        try:
            floats = values.cast(pa.float64())
        except pa.ArrowNotImplementedError as err:
            is_date = pa.types.is_date(values.type) or pa.types.is_timestamp(values.type)
            raise TaskError(
                f"{self.path}: column {column} holds values of type {values.type}, not numbers",
                hint=f'take them for days: dates = {{ {column} = "2020-01-01" }}' if is_date else None,
                public=f"column {column} holds {'dates' if is_date else 'no numbers'}",
            ) from err
        except pa.ArrowInvalid as err:
            place = int(np.argmax([abs(value or 0) > 2**53 for value in values.to_pylist()]))
            raise self.refused(
                column,
                place,
                f"holds {values[place].as_py()}",
                "which has too many digits for a number to learn from",
                "holds a number with too many digits",
                hint="is it a key? leave the column out",
            ) from err
        return np.asarray(floats.to_numpy(zero_copy_only=False), np.float64)

    def _no_number(self, column: str, place: int, text: str) -> TaskError:
        has_number = any(sign.isdigit() for sign in text)
        return self.refused(
            column,
            place,
            f"holds {text!r}",
            "which is no number",
            "holds something else than a number",
            hint="write the number alone, or nothing where nobody knows it" if has_number else None,
        )

    def _distinct(self, column: str) -> list[str]:
        return [text for value in self._columns[column].unique().to_pylist() if (text := words.as_text(value))]

    def _by_value(
        self, column: str, number: Callable[[str], float], *, missing: float
    ) -> tuple[F64, Callable[[int], Any]]:
        """A number for each row, made once for each distinct value; and what gives the value of a row."""
        values = self._columns[column]
        encoded = _whole(values).dictionary_encode()
        texts = [words.as_text(value) for value in encoded.dictionary.to_pylist()]
        numbers = np.array([*(missing if text is None else number(text) for text in texts), missing], np.float64)
        places = encoded.indices.fill_null(len(texts)).to_numpy(zero_copy_only=False)
        return numbers[places], lambda row: values[row].as_py()

    def _drop_empty_rows(self) -> None:
        import pyarrow as pa
        from pyarrow import compute

        is_empty: Any = None
        for values in sorted(self._columns.values(), key=lambda values: pa.types.is_string(values.type)):
            if pa.types.is_string(values.type):
                values = notation.trimmed(values)
            if values.null_count == 0:
                return
            is_null = values.is_null()
            is_empty = is_null if is_empty is None else compute.and_(is_empty, is_null)
        if is_empty is None or not (number := compute.sum(is_empty).as_py()):
            return
        kept = compute.invert(is_empty)
        self._columns = {name: values.filter(kept) for name, values in self._columns.items()}
        self._rows = np.flatnonzero(kept.to_numpy(zero_copy_only=False)).astype(np.int64) + 1
        self._left_out.append(f"{number} empty row{'s' * (number > 1)}")


def _plain(values: Any) -> Any:
    """A column without the dictionary that pandas' categories become; texts of one type and in one piece.

    Numbers stay in the pieces that they were read in: together they may fill half of the memory.
    """
    import pyarrow as pa

    if pa.types.is_dictionary(values.type):
        values = values.cast(values.type.value_type)
    if pa.types.is_null(values.type) or pa.types.is_large_string(values.type) or pa.types.is_string_view(values.type):
        values = values.cast(pa.string())
    return _whole(values) if pa.types.is_string(values.type) else values


def _whole(values: Any) -> Any:
    import pyarrow as pa

    if not isinstance(values, pa.ChunkedArray):
        return values
    return pa.concat_arrays(values.chunks) if values.num_chunks else pa.array([], values.type)
