"""Detects values that are readable but probably misread, and reports them through ``data_warnings``.

No check changes a value. A clean numeric column costs a few vectorised passes; texts are checked per distinct value.

Shape letters: N rows.
"""

from __future__ import annotations

import datetime
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np

from fl.arrays import F64
from fl.data import data_warnings
from fl.data.tables import days, words

UNLISTED_SHARE_THRESHOLD = 0.9
"""Share of a column's values outside its categories from which the site probably uses other codes."""

_SENTINEL = re.compile(
    r"-?(?:9+[6-9]?(?:\.9+)?|8{2,}|7{2,}|6{3,})|-(?:[178]|1{3,}|32768|2147483648)|32767|65535|2147483647"
)
_SENTINEL_DATE = re.compile(r"(?:1899|1900|1901|1904|1960|1970|1999|2000|2049|2099|2100)-(?:01-01|12-3[01])")
_PLAUSIBLE_DAYS = [(datetime.date(year, 1, 1) - days.EPOCH).days for year in (1801, 2200)]
_MOST_SENTINELS = 6


def check_numbers(path: Path, column: str, values_N: F64, factor: float) -> None:
    """Warn of missing-value codes such as -999: typical codes that are far from all other values of the column."""
    if found := _find_codes(values_N, factor):
        _warn_of_codes(path, column, [_code_text(code / factor) for code in found], int(np.isin(values_N, found).sum()))


def _code_text(value: float) -> str:
    return f"{value:.10g}" if value % 1 < 1e-6 else f"{value:.7g}"


def _find_codes(values_N: F64, factor: float) -> list[float]:
    codes, low, high = _strip_extremes(values_N, lambda value: bool(_SENTINEL.fullmatch(_code_text(value / factor))))
    found = []
    for code in codes:
        digits = sum(map(str.isdigit, _code_text(code / factor).split(".")[0]))
        if _is_sentinel(values_N, code, digits, low, high):
            found.append(code)
    if low == 0 and _is_zero_isolated(values_N, high):
        found.append(0.0)
    return found


def check_days(path: Path, column: str, day_N: F64) -> None:
    """Warn of placeholder dates such as 9999-12-31 and 1900-01-01."""

    def is_implausible(day: float) -> bool:
        return not _PLAUSIBLE_DAYS[0] <= day <= _PLAUSIBLE_DAYS[1]

    codes, low, high = _strip_extremes(
        day_N, lambda day: is_implausible(day) or bool(_SENTINEL_DATE.fullmatch(days.as_text(day)))
    )
    found = []
    for code in codes:
        gap = max(low - code, code - high)
        is_repeated = np.count_nonzero(day_N == code) > 1
        if (is_implausible(code) and not gap < 3650) or gap > (730 if is_repeated else max(3650, (high - low) / 4)):
            found.append(code)
    if found:
        _warn_of_codes(path, column, [f'"{days.as_text(day)}"' for day in found], int(np.isin(day_N, found).sum()))


def check_parsed_dates(path: Path, column: str, parsed: Mapping[str, days.Parsed], year_cutoff: int | None) -> None:
    """Warn of a time of day that was dropped, and of two-digit years that are read as future dates."""
    if text := next((text for text, date in parsed.items() if np.isnan(date.time_us)), None):
        fix = "write it as 2024-03-01 14:30:00"
        data_warnings.warn(
            f"{path}: column {column} holds {text!r}, whose time of day cannot be parsed and is dropped; {fix}",
            public=f"column {column} has times of day that cannot be parsed and are dropped; {fix}",
        )
    next_year = (datetime.date.today() - days.EPOCH).days + 366
    future = (text for text, date in parsed.items() if date.has_short_year and date.day > next_year)
    if year_cutoff is None and (text := next(future, None)):
        fix = "set task.year_cutoff to the earliest year that a two-digit year can mean"
        data_warnings.warn(
            f"{path}: column {column} holds {text!r}, which is read as {days.as_text(parsed[text].day)}; {fix}",
            public=f"column {column} has two-digit years that are read as future dates; {fix}",
        )


def check_categories(
    path: Path, column: str, categories: Sequence[words.Value], counts: Mapping[str, int], *, is_number: bool
) -> None:
    """Warn if a site seems to spell categories differently from the run file.

    Args:
        path: The file.
        column: The column's name in the run file.
        categories: The listed values.
        counts: The number of rows with each value, after recoding and without missing values.
        is_number: Whether the file stores the column as numbers.
    """
    find = words.value_matcher(categories, is_number=is_number)
    names = [str(words.as_text(category)) for category in categories]
    others, spellings = Counter[str](), dict[int, list[str]]()
    for text, count in counts.items():
        if (place := find(text)) is None:
            others[text] = count
        else:
            spellings.setdefault(place, []).append(text)
    fix = "map the site's values with task.value_map, in its site.toml or in the run file"
    absent = [name for place, name in enumerate(names) if place not in spellings]
    if others and others.total() >= UNLISTED_SHARE_THRESHOLD * sum(counts.values()):
        examples = ", ".join(repr(text) for text, _ in others.most_common(3))
        data_warnings.warn(
            f"{path}: column {column} holds none of its categories in {others.total():,} of {sum(counts.values()):,} "
            f'rows, which count as "other" ({examples}); {fix}',
            public=f'all or nearly all values of column {column} count as "other"; {fix}',
        )
    elif pair := _find_lookalike([text for text, _ in others.most_common(20)], absent):
        data_warnings.warn(
            f'{path}: column {column} holds {pair[0]!r}, which counts as "other", but never {pair[1]!r}; {fix}',
            public=f'column {column} has values that resemble a category but count as "other"; {fix}',
        )
    for place, texts in spellings.items():
        number = words.number(names[place], any_zeros=True)
        if number is None or not isinstance(categories[place], str):
            if number is not None and abs(number) >= 10 and len({words.normalise(text) for text in texts}) > 1:
                fix = "if these are codes, list them in quotes in task.categories"
                data_warnings.warn(
                    f"{path}: column {column} holds {texts[0]!r} and {texts[1]!r}, which count as one number; {fix}",
                    public=f"column {column} has different spellings that count as one number; {fix}",
                )
        elif is_number and texts[0] != names[place]:
            fix = "export the column as text, or map the numbers with task.value_map"
            data_warnings.warn(
                f"{path}: column {column} is stored as numbers, which lose zeros: {texts[0]} counts as the code "
                f"{names[place]!r}; {fix}",
                public=f"column {column} is stored as numbers, which lose the zeros of its codes; {fix}",
            )


def check_yes_no(path: Path, column: str, texts: Iterable[str]) -> None:
    """Warn of ``none`` where the rest of the column does not confirm how it is read."""
    spellings = {text: words.normalise(text) for text in texts}
    nones = [text for text, word in spellings.items() if word in words.NONE]
    has_no = any(words.parse_boolean(text) is False for text in spellings.keys() - nones)
    for text in nones:
        is_missing = text == words.PYTHON_NONE
        if "false" not in spellings.values() if is_missing else has_no:
            fix = "name it in task.value_map if it means no, or in task.missing_values if it means unknown"
            data_warnings.warn(
                f"{path}: column {column} holds {text!r}, which is read as {'missing' if is_missing else 'no'}; {fix}",
                public=f"column {column} has a word that can mean no or unknown; {fix}",
            )


def find_totals(columns: Iterable[F64]) -> int | None:
    """Return the index of a row that holds the sums of the others. Only the first and last three rows are tested."""
    evidence = Counter[int]()
    for values_N in columns:
        size = len(values_N)
        for row in {0, size - 3, size - 2, size - 1} if size > 2 else ():
            others = values_N[:row] if row else values_N[1:]
            total = abs(values_N[row])
            if not total > np.nan_to_num(np.abs(others[:1000])).max(initial=0):  # rules out nearly all clean columns
                continue
            terms = np.count_nonzero(np.nan_to_num(others))
            if terms > 1 and abs(values_N[row] - np.nansum(others)) <= 1e-3 * total:  # exports round their sums
                # Few terms, or terms that cancel, can match by chance and need a second column.
                evidence[row] += 2 if terms >= 5 and not (others * values_N[row] < 0).any() else 1
    return next((row for row, weight in evidence.most_common(1) if weight >= 2), None)


def _strip_extremes(values_N: F64, is_code: Callable[[float], bool]) -> tuple[list[float], float, float]:
    """Return the extreme values that look like codes, and the range of the others (NaN if there are none)."""
    codes: list[float] = []
    while len(values_N):
        low, high = float(np.fmin.reduce(values_N)), float(np.fmax.reduce(values_N))
        found = sorted({value for value in (low, high) if not np.isnan(value) and is_code(value)})
        if not found or len(codes) >= _MOST_SENTINELS:
            return codes, low, high
        codes += found
        values_N = values_N[~np.isin(values_N, found)]
    return codes, np.nan, np.nan


def _is_sentinel(values_N: F64, code: float, digits: int, low: float, high: float) -> bool:
    """Whether a code lies far enough from the range of the other values; a short code needs more evidence."""
    if np.isnan(low):
        return digits > 2
    gap, span = max(low - code, code - high), high - low
    if digits > 2:
        return code < 0 <= low or gap > span / 4
    others_N = values_N[(values_N >= low) & (values_N <= high)]
    if len(others_N) < 10 or not span:
        return False
    if digits == 2:
        return code < 0 <= low or gap > span
    count = np.count_nonzero(values_N == code)
    if code < 0:
        is_spike = span > 20 and count > 2 + 2 * np.count_nonzero(others_N < low + 2)
        return bool(low >= 0 and (is_spike or (gap >= 3 and (count > 1 or gap > span / 3))))
    return bool(count > 2 and gap >= max(span, 3))


def _is_zero_isolated(values_N: F64, high: float) -> bool:
    """Whether a minority of zeros lies far below a continuous measurement, such as a cholesterol of 0."""
    sample = values_N[:: max(1, len(values_N) // 5000)]
    positive = sample[sample > 0]
    if len(np.unique(positive)) < 20 or 2 * len(positive) < np.count_nonzero(~np.isnan(sample)):
        return False
    if positive.mean() < 3.5 * positive.std():
        return False
    return bool(np.min(values_N, where=values_N > 0, initial=high) > positive.std())


def _warn_of_codes(path: Path, column: str, codes: Sequence[str], count: int) -> None:
    key = column if re.fullmatch(r"[\w-]+", column, re.ASCII) else f'"{column}"'
    data_warnings.warn(
        f"{path}: column {column} holds {' or '.join(codes)} in {count:,} row{'s' * (count > 1)}, which looks like a "
        f"code for a missing value; set task.missing_values.{key} = [{', '.join(codes)}], or [] if the value is real",
        public=f"column {column} seems to hold a code for missing values, which is read as a real value; "
        "list it in task.missing_values (fl data inspect at the site shows the code)",
    )


def _find_lookalike(texts: Sequence[str], names: Sequence[str]) -> tuple[str, str] | None:
    """Find a text and a name that are the same number, or of which one abbreviates the other."""
    for name in names:
        word, number = words.normalise(name), words.number(name, any_zeros=True)
        for text in texts:
            short, long = sorted((words.normalise(text), word), key=len)
            if number is not None and words.number(text, any_zeros=True) == number:
                return text, name
            if short.isalpha() and long.isalpha() and long.startswith(short):
                return text, name
    return None
