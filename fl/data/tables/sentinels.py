"""Finds codes for a missing value, such as -999 or 9999-12-31, that would be read as real values.

A typical code that is apart from the other values is a suspicion, and gets a warning: an amount may be capped at 99999,
and a dose may be 0. It is refused only where no real value would lie. A clean column costs a few vectorised passes.

Shape letters: N rows.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from fl.arrays import F64
from fl.data import data_warnings
from fl.data.tables import days

_SENTINEL = re.compile(
    r"-?(?:9+[6-9]?(?:\.9+)?|8{2,}|7{2,}|6{3,})|-(?:[178]|1{3,}|32768|2147483648)|32767|65535|2147483647"
)
_SENTINEL_DATE = re.compile(r"(?:1899|1900|1901|1904|1960|1970|1999|2000|2049|2099|2100)-(?:01-01|12-3[01])")
_PLAUSIBLE_DAYS = [(datetime.date(year, 1, 1) - days.EPOCH).days for year in (1801, 2200)]
_MOST_SENTINELS = 6
_MIN_OTHERS = 10
"""With fewer other values, their range proves nothing."""
_RARELY_REAL = re.compile(r"-?(?:9{2,}(?:\.9+)?|3276[78]|214748364[78])")
"""Codes of which one occurrence is enough."""
_TURN_OF_YEAR = re.compile(r"(\d+)-(?:01-01|12-3[01])")


def check_numbers(path: Path, column: str, values_N: F64, factor: float) -> None:
    """Refuse or report the codes in a column of numbers, which the site's ``factor`` has multiplied."""
    codes = find_codes(values_N, factor)
    if not codes:
        return
    is_code_N = np.isin(values_N, codes)
    others_N = values_N[~(is_code_N | np.isnan(values_N))] / factor
    is_proven = any(_is_impossible(code / factor, int((values_N == code).sum()), others_N) for code in codes)
    _report(path, column, [_code_text(code / factor) for code in codes], int(is_code_N.sum()), is_proven=is_proven)


def check_days(path: Path, column: str, day_N: F64) -> None:
    """Refuse or report placeholder dates such as 9999-12-31 and 1900-01-01."""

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
        texts = [f'"{days.as_text(day)}"' for day in found]
        is_proven = any(_is_placeholder(day, low, high) for day in found)
        _report(path, column, texts, int(np.isin(day_N, found).sum()), is_proven=is_proven)


def _code_text(value: float) -> str:
    return f"{value:.10g}" if value % 1 < 1e-6 else f"{value:.7g}"


def find_codes(values_N: F64, factor: float) -> list[float]:
    """Return the values of a column that may be codes, whether or not that is certain."""
    codes, low, high = _strip_extremes(values_N, lambda value: bool(_SENTINEL.fullmatch(_code_text(value / factor))))
    found = []
    for code in codes:
        digits = sum(map(str.isdigit, _code_text(code / factor).split(".")[0]))
        if _is_sentinel(values_N, code, digits, low, high):
            found.append(code)
    if low == 0 and _is_zero_isolated(values_N, high):
        found.append(0.0)
    return found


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


def _is_impossible(code: float, count: int, others_N: F64) -> bool:
    """Whether a suspected code, which ``count`` rows hold, cannot be one of a column's measurements."""
    text = _code_text(code)
    if count == 1 and not _RARELY_REAL.fullmatch(text):
        return False
    if len(others_N) < _MIN_OTHERS:
        return code <= -999 and bool((others_N > code / 10).all())
    low, median, high = (float(value) for value in np.quantile(others_N, [0, 0.5, 1]))
    if code < 0:  # -1 often has a meaning of its own, such as "never"
        return code < -1 and (low >= 0 or low - code > 3 * (high - low))
    is_price_list = np.mean(np.floor(others_N) % 10 == 9) > 0.5
    if code < 10 or low == high or is_price_list:
        return False
    has_long_tail = high - median > 3 * (median - low)
    if has_long_tail and code <= 3 * high**2:  # its next value may well have twice as many digits
        return False
    return code - high > 3 * (high - low) and code > 4 * high


def _is_placeholder(day: float, low: float, high: float) -> bool:
    """Whether a suspected date cannot be real, given the range of the others."""
    if day >= (datetime.date(9000, 1, 1) - days.EPOCH).days:
        return True
    turn = _TURN_OF_YEAR.fullmatch(days.as_text(day))
    if not turn or 1904 < int(turn[1]) < 2099 or not max(low - day, day - high) > 3650:
        return False
    # A column may hold only years, each written as 1 January.
    return not all(_TURN_OF_YEAR.fullmatch(days.as_text(other)) for other in (low, high))


def _report(path: Path, column: str, codes: Sequence[str], count: int, *, is_proven: bool) -> None:
    name = column if re.fullmatch(r"[\w-]+", column, re.ASCII) else f'"{column}"'
    key = f"task.missing_values.{name}"
    finding = f"{path}: column {column} holds {' or '.join(codes)} in {count:,} row{'s' * (count > 1)}"
    if is_proven:
        data_warnings.refuse(
            f"{finding}, which is a code for a missing value",
            public=f"column {column} holds a code for missing values (fl data inspect at the site shows it)",
            hint=f"list it in {key}, in the run file or the site's site.toml; if it is real, set that key to [], or "
            f"task.value_map.{name} to {{}}",
            key=key,
        )
        return
    data_warnings.warn(
        f"{finding}, which looks like a code for a missing value; set {key} = [{', '.join(codes)}], or [] if the value "
        "is real",
        public=f"column {column} seems to hold a code for missing values, which is read as a real value; "
        "list it in task.missing_values (fl data inspect at the site shows the code)",
    )
