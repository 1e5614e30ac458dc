"""A loaded table, from which tasks read columns as numbers, classes, categories, booleans, dates or keys."""

from __future__ import annotations

import contextlib
import datetime
import functools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64
from fl.data import data_warnings
from fl.data.tables import checks, days, notation, sentinels, words, yes_no
from fl.data.tables.days import Order
from fl.data.tables.rules import ColumnRules, ReaderArguments
from fl.errors import TaskError
from fl.system.error_details import (
    BadCell,
    CellProblem,
    with_detail,
)

MARKS = {".": "decimal point", ",": "decimal comma"}

BLANK = -100
"""The class index of a row without a valid class in a lenient table. Cross entropy ignores this index."""


class Table:
    """The requested columns of a table, under the names that the run file uses.

    Rows in which all these columns are empty are dropped, because spreadsheets save such rows after the last record.

    Args:
        path: The file.
        columns: ``pyarrow`` arrays of equal length, by name.
        numbers: The columns that the run file treats as numeric; they may still be stored as strings.
        form: Descriptions of the file's format, for ``format_description``.
        left_out: Descriptions of the rows that the reader skipped, for ``format_description``.
        decimal: The decimal separator to use if the file's numbers are ambiguous.
        usual: The usual decimal separator of this format, used without ``decimal``. An ambiguous number is then
            rejected only if it has the other separator; without ``usual``, it is always rejected.
        keeps_empty: Keep the rows in which all of these columns are empty.
        rules: How the values of each column are recoded and checked.
        is_lenient: Read an invalid value as a missing one, and keep empty rows, so that neither an error nor the number
            of rows depends on a row's values. Differential privacy needs this.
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
        rules: Mapping[str, ColumnRules] | None = None,
        is_lenient: bool = False,
    ) -> None:
        self.path, self.is_lenient = path, is_lenient
        self._ambiguous: dict[str, Any] = {}
        """In a lenient table: by column, the mask of the numbers whose separator could not be decided."""
        self.columns = {name: _normalised(values) for name, values in columns.items()}
        self._numbers = [name for name in numbers if name in self.columns]
        self._form, self._left_out = list(form), list(left_out)
        self._given, self._usual = decimal, usual
        self.factors: Mapping[str, float] = {}
        """Unit conversion factors of the columns whose unit differs from the run file's."""
        self._rows: I64 | None = None
        self.site_rows: I64 | None = None
        """In a table that several sites share: the rows whose codes are checked, so that the right site is named."""
        self._rules = {name: (rules or {}).get(name) or ColumnRules() for name in self.columns}
        self._has_settings = bool(rules)  # errors must not name settings that the calling task lacks
        # A task reads each column more than once, so texts are parsed and numbers are checked only the first time.
        self._parsed: dict[str, F64] = {}
        self._parsed_dates: dict[str, tuple[F64, F64]] = {}
        self._keys: dict[str, I64] = {}
        self._checked: set[str] = set()
        self.num_rows = len(next(iter(self.columns.values())))
        self.skipped_empty_rows = False
        if not (keeps_empty or is_lenient):
            self.drop_empty_rows()

    @classmethod
    def of(
        cls, path: Path, columns: Mapping[str, Any], request: ReaderArguments, form: Sequence[str], **more: Any
    ) -> Table:
        """Build the table that a format reader returns for a request."""
        more |= {"decimal": request.decimal, "rules": request.rules, "is_lenient": request.is_lenient}
        return cls(path, columns, numbers=request.numbers, form=form, keeps_empty=request.keeps_empty, **more)

    @property
    def format_description(self) -> str:
        """How the file was read and what was left out: ``semicolon, decimal comma, cp1252; 2 title rows left out``."""
        form = list(self._form)
        if any(notation.has_marks(texts) for texts in self._texts.values()):
            form.insert(1, "decimal point or comma by column" if self._is_mixed else MARKS[self._decimal])
        return "; ".join([", ".join(form), *(f"{what} left out" for what in self._left_out)])

    def row(self, place: int) -> int:
        """Return the 1-based row number in the file for an index among the included rows."""
        return place + 1 if self._rows is None else int(self._rows[place])

    def file_rows(self) -> I64:
        """Return ``row`` for all included rows."""
        return np.arange(1, self.num_rows + 1) if self._rows is None else self._rows

    def has_row(self, row: int) -> bool:
        """Whether a row, by its number in the file, has not been dropped."""
        return self._rows is None or row in self._rows

    def drop(self, is_dropped: npt.NDArray[np.bool_], what: str) -> None:
        """Remove rows, counted in ``format_description``; ``what`` names them, with ``{s}`` for the plural."""
        if not (count := int(is_dropped.sum())):
            return
        included = np.flatnonzero(~is_dropped)
        self.columns = {name: values.filter(~is_dropped) for name, values in self.columns.items()}
        self._parsed = {name: values[included] for name, values in self._parsed.items()}
        self._rows, self.num_rows = included + 1 if self._rows is None else self._rows[included], len(included)
        self._parsed_dates.clear()
        self._keys.clear()
        vars(self).pop("_texts", None)
        self._left_out.append(f"{count:,} {what.format(s='s' * (count > 1))}")

    def is_missing(self, column: str) -> npt.NDArray[np.bool_]:
        """Return a mask of the rows that have no value in a numeric or class column."""
        if column in self._numbers:
            return np.isnan(self.numbers(column, warns=False))
        return np.isnan(self._indices(column, self._rules[column].listed))

    def numbers(self, column: str, *, warns: bool = True) -> F64:
        """Return a column as numbers, shape ``(N,)``; NaN where the value is missing.

        Raises:
            TaskError: If a value is not a finite number or is ambiguous; the message names the row.
        """
        import pyarrow as pa

        values, rules, factor = self.columns[column], self._rules[column], self.factors.get(column, 1.0)
        if not pa.types.is_string(values.type):
            array = rules.recode_numbers(self._cast(column, self._widened(column)), None, factor)
        else:
            if column not in self._parsed:
                self._parsed[column] = self._parse_numbers(column)
            array = rules.recode_numbers(self._parsed[column], values, factor)
        if np.isinf(array).any():
            place = int(np.argmax(np.isinf(array)))
            public = "holds a number that is not finite"
            self.reject(
                self.refused(
                    column, place, f"holds {array[place]}", "which is not finite", public, problem="not_finite"
                )
            )
            array = np.where(np.isinf(array), np.nan, array)
        if warns and rules.warns and column not in self._checked:
            with self.checking():
                sentinels.check_numbers(self.path, column, array, factor)
            self._checked.add(column)
        return array

    def codes(self, column: str, classes: Sequence[words.Value]) -> I64:
        """Return a column of class names as indices into ``classes``, shape ``(N,)``; if lenient, or ``BLANK``.

        Raises:
            TaskError: If a value is missing or not one of the classes; the message names the row.
        """
        codes = self._indices(column, classes)
        if not (codes < len(classes)).all():
            row = int(np.argmin(codes < len(classes)))
            self.reject(self.no_target(column, row) if np.isnan(codes[row]) else self._no_class(column, row, classes))
            codes = np.where(codes < len(classes), codes, BLANK)
        return codes.astype(np.int64)

    def choices(self, column: str, categories: Sequence[words.Value], *, warns: bool = True) -> F64:
        """Return a column as indices into ``categories``: ``len(categories)`` for other values, NaN if missing."""
        return self._indices(column, categories, warns=warns and self._rules[column].warns)

    def booleans(self, column: str) -> F64:
        """Return a yes/no column, in any spelling, as 1 and 0; NaN where the value is missing.

        Raises:
            TaskError: If a value is neither; the message names the row.
        """
        texts, index = self.distinct(column)
        truths = _map_distinct(words.yes_no_value, texts, index)
        if (truths == -1).any():
            row, what = int(np.argmax(truths == -1)), "neither yes nor no"
            error = self.refused(
                column,
                row,
                f"holds {self._cell(column, row)!r}",
                f"which is {what}",
                f"holds {what}",
                hint="name the value in task.value_map or task.missing_values; a map needs the codes of yes and of no",
                is_hint_public=True,
            )
            self.reject(error)
            truths[truths == -1] = np.nan
        if self._rules[column].warns:
            checks.check_yes_no(self.path, column, filter(None, texts))
        self._check_map(column, words.yes_no_value, is_yes_no=True)
        return truths

    def days(self, column: str, since: datetime.date, *, with_time: bool = False) -> F64:
        """Return a column of dates as days since ``since``, shape ``(N,)``; NaN where the value is missing.

        Args:
            column: The column.
            since: Day 0.
            with_time: Keep the time of day as a fraction, in UTC if the file gives an offset.

        Raises:
            TaskError: If a value is not a date or is ambiguous; the message names the row.
        """
        if not with_time:
            return self._dates(column)[0] - (since - days.EPOCH).days
        found: F64 = (self.timestamps(column) - np.datetime64(since, "us")) / np.timedelta64(1, "D")
        return found

    def timestamps(self, column: str) -> npt.NDArray[np.datetime64]:
        """Return a column of dates with their times, in microseconds; NaT where the value is missing."""
        day, time_us = self._dates(column)
        total_us = np.nan_to_num(day).astype(np.int64) * days.DAY_US + np.nan_to_num(time_us).astype(np.int64)
        return np.where(np.isnan(day), np.datetime64("NaT", "us"), total_us.astype("datetime64[us]"))

    def keys(self, column: str) -> I64:
        """Return an integer key for each row; rows with the same text, ignoring case, get the same key.

        In a lenient table, all rows without a value get the key ``BLANK``.

        Raises:
            TaskError: If a value is missing; the message names the row.
        """
        if column in self._keys:
            return self._keys[column].copy()
        numbers: dict[str, int] = {}
        keys = _map_distinct(
            lambda text: numbers.setdefault(words.normalise(text), len(numbers)), *self.distinct(column)
        )
        if (is_missing := np.isnan(keys) | (keys == numbers.get("", -1))).any():
            hint = "every row needs a value, because it determines the split"
            self.reject(self.empty(column, int(np.argmax(is_missing)), hint=hint))
            keys[is_missing] = BLANK
        self._keys[column] = keys.astype(np.int64)
        return self._keys[column].copy()

    def texts(self, column: str) -> Any:
        """Return a column's raw Arrow array."""
        return self.columns[column]

    def reject(self, error: TaskError) -> None:
        """Raise the error of an invalid value. A lenient table only logs it at the site, and the caller blanks it."""
        if not self.is_lenient:
            raise error
        data_warnings.log_once(f"{error.message}; under differential privacy, such values are read as blank")

    def checking(self) -> contextlib.AbstractContextManager[None]:
        """Enclose a check that may call ``data_warnings.refuse``, which must not raise for a lenient table."""
        return data_warnings.hiding_records(is_hidden=self.is_lenient or data_warnings.hides_records())

    def empty(self, column: str, place: int, *, hint: str | None = None) -> TaskError:
        """Return the error for a required value that is missing."""
        what = f"column {column} is empty in row {self.row(place)}"
        return TaskError(f"{self.path}: {what}", hint=hint, public=f"{what}; {hint}" if hint else what)

    def no_target(self, column: str, place: int) -> TaskError:
        """Return the error for a row without a target."""
        fix = 'set task.missing_target = "skip" to leave such rows out' if self._has_settings else "delete the row"
        return self.empty(column, place, hint=f"fill it, or {fix}")

    def refused(
        self,
        column: str,
        place: int,
        holds: str,
        why: str,
        public: str,
        *,
        hint: str | None = None,
        is_hint_public: bool = False,
        problem: CellProblem = "invalid",
    ) -> TaskError:
        """Return the error for an invalid value; ``public`` describes the problem without the value."""
        row = self.row(place)
        error = TaskError(
            f"{self.path}: column {column} {holds} in row {row}, {why}",
            hint=hint,
            public=f"column {column} {public} in row {row}" + (f"; {hint}" if is_hint_public else ""),
        )
        return with_detail(error, BadCell(column, row, problem))

    @functools.cached_property
    def _texts(self) -> dict[str, Any]:
        """The numeric columns that are stored as strings, prepared for parsing."""
        import pyarrow as pa

        are_texts = (name for name in self._numbers if pa.types.is_string(self.columns[name].type))
        return {name: self._rules[name].parsable(self.columns[name]) for name in are_texts}

    @functools.cached_property
    def _marks(self) -> dict[str, notation.Mark]:
        """The decimal separator of each column whose own numbers reveal it."""
        return {name: mark for name, texts in self._texts.items() if (mark := notation.decimal_mark([texts]))}

    @functools.cached_property
    def _is_mixed(self) -> bool:
        """Whether columns use different decimal separators; a separator in only a few values counts as a typo."""
        if len({*self._marks.values()}) < 2:
            return False
        return len({mark for name, mark in self._marks.items() if notation.is_usual(self._texts[name], mark)}) > 1

    @functools.cached_property
    def _decimal(self) -> notation.Mark:
        marks = {*self._marks.values()}
        inferred = notation.decimal_mark(self._texts.values()) if len(marks) > 1 else next(iter(marks), None)
        if mark := inferred or self._given:
            return mark
        for column, texts in self._texts.items():
            self._reject_ambiguous(column, texts, besides=self._usual)
        return self._usual or "."

    def _parse_numbers(self, column: str) -> F64:
        """Parse a column of strings in the notation of the table."""
        texts = self._texts.get(column, self.columns[column])
        parsed, wrong = notation.parse(texts, self._mark_of(column, texts))
        if wrong is not None:
            self.reject(self._no_number(column, wrong, texts[wrong].as_py()))
        if column in self._ambiguous:
            parsed = np.where(self._ambiguous[column].to_numpy(zero_copy_only=False), np.nan, parsed)
        return parsed

    def _mark_of(self, column: str, texts: Any) -> notation.Mark:
        if not self._is_mixed:
            return self._decimal
        if self._given and notation.first_ambiguous(texts, besides=None) is not None:
            return self._given
        self._reject_ambiguous(column, texts, besides=None)  # one typo must not decide how 11.250 is read
        return notation.decimal_mark([texts]) or "."

    def _reject_ambiguous(self, column: str, texts: Any, *, besides: notation.Mark | None) -> None:
        if (place := notation.first_ambiguous(texts, besides=besides)) is not None:
            text = texts[place].as_py()
            as_integer, split = text.replace(".", "").replace(",", ""), text.replace(",", ".").rstrip("0")
            error = self.refused(
                column,
                place,
                f"holds {text!r}",
                f"which could be {as_integer} or {split}",
                "holds a number whose separator could mark thousands or decimals",
                hint="save it without thousands separators, or set task.decimal to the decimal separator",
                problem="ambiguous",
            )
            self.reject(error)
            self._ambiguous[column] = notation.are_ambiguous(texts, besides=besides)

    def _cast(self, column: str, values: Any) -> F64:
        import pyarrow as pa

        try:
            floats = values.cast(pa.float64(), safe=not self.is_lenient)
        except pa.ArrowNotImplementedError:
            is_date = pa.types.is_date(values.type) or pa.types.is_timestamp(values.type)
            error = TaskError(
                f"{self.path}: column {column} holds values of type {values.type}, not numbers",
                hint=f'declare it as a date column: dates = {{ {column} = "2020-01-01" }}' if is_date else None,
                public=f"column {column} holds {'dates' if is_date else 'no numbers'}",
            )
            self.reject(error)  # in a workbook, one cell can decide the type of its column
            return np.full(self.num_rows, np.nan)
        except pa.ArrowInvalid as err:
            place = int(np.argmax([abs(value or 0) > 2**53 for value in values.to_pylist()]))
            raise self.refused(
                column,
                place,
                f"holds {values[place].as_py()}",
                "which has too many digits for a numeric feature",
                "holds a number with too many digits",
                hint="if the column is an identifier, leave it out",
            ) from err
        return np.asarray(floats.to_numpy(zero_copy_only=False), np.float64)

    def _no_class(self, column: str, place: int, classes: Sequence[words.Value]) -> TaskError:
        names = ", ".join(str(words.as_text(name)) for name in classes)
        return self.refused(
            column,
            place,
            f"holds {self._cell(column, place)!r}",
            "which is not one of the classes",
            "holds an unknown class",
            hint=f"task.classes names {names}" + "; task.value_map maps other values to them" * self._has_settings,
            is_hint_public=True,
        )

    def _no_date(self, column: str, place: int, text: str, *, has_order: bool) -> TaskError:
        hint = "write dates as 2024-03-01"
        if not has_order and days.parse(text, "day first").day != np.inf:
            why = "could start with the day or the month"
            return self.refused(
                column,
                place,
                f"holds {text!r}",
                f"which {why}",
                f"holds a date that {why}",
                hint=hint,
                problem="ambiguous",
            )
        return self.refused(
            column,
            place,
            f"holds {text!r}",
            "which is not a date in a known format",
            "holds a value that is not a date",
            hint=f"{hint}, or name the value in task.missing_values",
        )

    def _no_number(self, column: str, place: int, text: str) -> TaskError:
        # The centre always gets the same advice, because a specific hint would describe the value.
        hint = "write the number alone, or name the value in task.missing_values or task.value_map"
        if text.startswith(("<", ">", "≤", "≥")) and any(map(str.isdigit, text)):
            hint = 'set task.censored to "limit", "half" or "missing"'
        elif words.parse_boolean(text) is not None:
            hint = "list the column in task.yes_no"
        error = self.refused(
            column, place, f"holds {text!r}", "which is not a number", "holds a non-numeric value", hint=hint
        )
        advice = "see task.categories, task.censored, task.missing_values and task.value_map"
        error.public = f"{error.public}; {advice}"
        return error

    def _cell(self, column: str, place: int) -> str | None:
        return words.as_text(self.columns[column][place].as_py())

    def _is_stored_as_number(self, column: str) -> bool:
        import pyarrow as pa

        kind = self.columns[column].type
        return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind))

    def distinct(self, column: str) -> tuple[list[str | None], I64]:
        """Return a column's distinct values as recoded strings (``None`` for null), and each row's index into them."""
        encoded = _concatenated(self._widened(column)).dictionary_encode()
        rules, is_number = self._rules[column], self._is_stored_as_number(column)
        texts = [words.as_text(value) for value in encoded.dictionary.to_pylist()]
        recoded = [None if text is None else rules.recode(text, is_number=is_number) for text in texts]
        return [*recoded, None], encoded.indices.fill_null(len(texts)).to_numpy(zero_copy_only=False)

    def _indices(self, column: str, listed: Sequence[words.Value], *, warns: bool = False) -> F64:
        is_number = self._is_stored_as_number(column)
        choice = functools.cache(words.category_indexer(listed, is_number=is_number))
        texts, index = self.distinct(column)
        if warns:
            counts = Counter[str]()
            for text, count in zip(texts, np.bincount(index, minlength=len(texts)).tolist(), strict=True):
                if text is not None and not np.isnan(choice(text)):
                    counts[text] += count
            with self.checking():
                checks.check_categories(self.path, column, listed, counts, is_number=is_number)
        if len(listed) == 2:
            self._check_map(column, choice, is_yes_no=yes_no.are_truths(listed))
        return _map_distinct(choice, texts, index)

    def _check_map(self, column: str, meaning: Callable[[str], float], *, is_yes_no: bool) -> None:
        """Warn if the value map of a two-valued column does not seem to fit the table's codes."""
        rules, is_number = self._rules[column], self._is_stored_as_number(column)
        if not any(replacement for _, replacement in rules.recodings):
            return
        values = self._widened(column) if self.site_rows is None else self._widened(column).take(self.site_rows)
        texts = list(filter(None, map(words.as_text, values.unique().to_pylist())))
        if is_yes_no and yes_no.check_unnamed(self.path, column, rules, texts, is_number=is_number):
            return
        recoded = {words.number(text): rules.recode(text, is_number=is_number) for text in texts}
        found = {code: meaning(new) for code, new in recoded.items() if new and meaning(new) in (0, 1)}
        if rules.warns and None not in found and len(found) > 1 and len({*found.values()}) == 1:
            yes_no.warn_of_merge(self.path, column)

    def _widened(self, column: str) -> Any:
        """Return a column, with the codes restored that float16 or float32 has rounded."""
        import pyarrow as pa

        values, rules = self.columns[column], self._rules[column]
        if values.type not in (pa.float16(), pa.float32()) or not (rules.listed or rules.recodings or rules.is_yes_no):
            return values
        wide_N, is_ambiguous_N = rules.widen(values.to_numpy(zero_copy_only=False))
        if is_ambiguous_N.any():
            place, what = int(np.argmax(is_ambiguous_N)), "holds a rounded code"
            why, hint = "which could be either of two listed values", "export the column as text, integers or float64"
            self.reject(
                self.refused(column, place, what, why, what, hint=hint, is_hint_public=True, problem="ambiguous")
            )
        return pa.array(wide_N, mask=is_ambiguous_N | np.isnan(wide_N))

    def _dates(self, column: str) -> tuple[F64, F64]:
        """Return ``day`` and ``time_us`` of each row; see ``days.Parsed``."""
        import pyarrow as pa

        if column in self._parsed_dates:
            return self._parsed_dates[column]
        values, rules = self.columns[column], self._rules[column]
        is_mapped = any(replacement is not None for _, replacement in rules.recodings)
        values = notation.trimmed(values) if pa.types.is_string(values.type) else values
        day, time_us = (None if is_mapped else days.from_arrow(values)) or self._parse_dates(column)
        day = np.where(np.isin(day, rules.missing_days), np.nan, day)
        if values.type == pa.float32():  # it has only even numbers above 2**24, so 20240325 becomes 20240324
            is_rounded = (values.to_numpy(zero_copy_only=False) > 2**24) & ~np.isnan(day)
            if is_rounded.any():
                place, what = int(np.argmax(is_rounded)), "holds a date as float32"
                why, hint = "which could have been rounded to another day", "export the column as text or dates"
                self.reject(
                    self.refused(column, place, what, why, what, hint=hint, is_hint_public=True, problem="ambiguous")
                )
                day[is_rounded] = np.nan
        if rules.warns:
            with self.checking():
                sentinels.check_days(self.path, column, day)
        self._parsed_dates[column] = day, time_us
        return day, time_us

    def _parse_dates(self, column: str) -> tuple[F64, F64]:
        rules = self._rules[column]
        texts, index = self.distinct(column)
        known = [text for text in texts if text and not words.is_missing(text)]
        orders = self._date_orders(column, known)
        parsed = {text: days.parse(text, orders[text], rules.year_cutoff or days.YEAR_CUTOFF) for text in known}
        day = _map_distinct(lambda text: parsed[text].day if text in parsed else np.nan, texts, index)
        if np.isinf(day).any():
            row = int(np.argmax(np.isinf(day)))
            invalid = str(texts[index[row]])
            self.reject(self._no_date(column, row, invalid, has_order=orders[invalid] is not None))
            day[np.isinf(day)] = np.nan
            parsed = {text: date for text, date in parsed.items() if date.day != np.inf}
        if rules.warns:
            missing = rules.missing_days
            valid = {text: date for text, date in parsed.items() if date.day not in missing}
            with self.checking():
                checks.check_parsed_dates(self.path, column, valid, rules.year_cutoff)
        return day, _map_distinct(lambda text: parsed[text].time_us if text in parsed else 0, texts, index)

    def _date_orders(self, column: str, texts: Sequence[str]) -> Mapping[str, Order | None]:
        """Return the order of day and month in each of a column's distinct dates: the order of the column."""
        return dict.fromkeys(texts, days.order(texts))

    def drop_empty_rows(self, records: Callable[[], Iterable[int]] = tuple) -> None:
        import pyarrow as pa
        from pyarrow import compute

        is_empty: Any = None
        for name in sorted(self.columns, key=lambda name: pa.types.is_string(self.columns[name].type)):
            values = self.columns[name]
            if pa.types.is_string(values.type) and self._rules[name].is_text:  # "None" and "NA" are texts too
                is_blank = compute.equal(compute.utf8_trim_whitespace(values), "")
                values = compute.if_else(is_blank, None, values)
            elif pa.types.is_string(values.type):
                values = notation.trimmed(values)
            if values.null_count == 0:
                return
            is_null = values.is_null()
            is_empty = is_null if is_empty is None else compute.and_(is_empty, is_null)
        if is_empty is not None and (is_empty := is_empty.to_numpy(zero_copy_only=False)).any():
            is_record = np.isin(np.arange(1, self.num_rows + 1), list(records()))
            is_dropped = is_empty & ~is_record
            self.skipped_empty_rows = bool(is_dropped.any())
            self.drop(is_dropped, "empty row{s}")


def _map_distinct(number: Callable[[str], float], texts: Sequence[str | None], index: I64) -> F64:
    """Apply ``number`` once per distinct string and broadcast the results to the rows; NaN for a null."""
    return np.array([np.nan if text is None else number(text) for text in texts], np.float64)[index]


def _normalised(values: Any) -> Any:
    """Decode dictionary columns (pandas categoricals), and turn text columns into one contiguous string array.

    Numeric columns stay chunked, because they may already fill half of the memory.
    """
    import pyarrow as pa

    if pa.types.is_dictionary(values.type):
        values = values.cast(values.type.value_type)
    if pa.types.is_null(values.type) or pa.types.is_large_string(values.type) or pa.types.is_string_view(values.type):
        values = values.cast(pa.string())
    return _concatenated(values) if pa.types.is_string(values.type) else values


def _concatenated(values: Any) -> Any:
    import pyarrow as pa

    if not isinstance(values, pa.ChunkedArray):
        return values
    return pa.concat_arrays(values.chunks) if values.num_chunks else pa.array([], values.type)
