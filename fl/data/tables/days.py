"""Parses dates and times: ISO 8601, HL7, SAS, Stata, Oracle, 1.3.2024, 01/03/2024, 4 Mar 2024 and March 4, 2024."""

from __future__ import annotations

import datetime
import re
import unicodedata
from collections.abc import Iterable
from typing import Any, Literal, NamedTuple

import numpy as np

from fl.arrays import F64

Order = Literal["day first", "month first"]

EPOCH = datetime.date(1970, 1, 1)
DAY_US = 86_400_000_000

YEAR_CUTOFF = 1950
"""The first year that a two-digit year can mean by default, as in Oracle's format ``RR``."""

_MONTH_NAMES = (
    "january february march april may june july august september october november december",
    "januar februar marz april mai juni juli august september oktober november dezember",
    "janvier fevrier mars avril mai juin juillet aout septembre octobre novembre decembre",
)
_MONTHS = {
    name[:length]: number
    for names in _MONTH_NAMES
    for number, name in enumerate(names.split(), start=1)
    for length in (3, 4, None)
    if name[:length] != "jui"  # juin or juillet
} | {"mrz": 3}

_REST = r"(?P<rest>[T ,:_+Z-].*)?"
_NAME = r"(?P<month>[^\W\d_]{3,9})\.?"
_DAY = r"(?P<day>\d{1,2})(?:st|nd|rd|th)?"
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
_YEAR_LAST = re.compile(rf"(?P<day>\d{{1,2}})(?P<mark>[-/.])(?P<month>\d{{1,2}})(?P=mark)(?P<year>\d{{4}}){_REST}")
_FORMATS = (
    re.compile(rf"(?P<year>\d{{4}})([-/.])(?P<month>\d{{1,2}})\2(?P<day>\d{{1,2}}){_REST}"),
    re.compile(r"(?P<year>\d{4})(?P<month>\d\d)(?P<day>\d\d)(?P<rest>(?:\d\d){1,3}(?:[.+Z-].*)?|[T +-].*)?"),
    _YEAR_LAST,
    re.compile(rf"{_WEEKDAY}{_DAY}\.?[-/ ]?{_NAME},?[-/ ]?(?P<year>\d{{4}}|\d\d){_REST}", re.IGNORECASE),
    re.compile(rf"{_WEEKDAY}{_NAME}[-/ ]+{_DAY},?[-/ ](?P<year>\d{{4}}){_REST}", re.IGNORECASE),
    re.compile(rf"(?P<year>\d{{4}})[-/ ]{_NAME}[-/ ]{_DAY}{_REST}", re.IGNORECASE),
)
_OFFSET = r"(?P<sign>[+-])(?P<hours>\d\d?):?(?P<minutes>\d\d)?"
_TIME = re.compile(
    r"[T ,:_-]*(?P<hour>\d\d?)(?:[:.h]?(?P<minute>\d\d)(?:[:.]?(?P<second>\d\d(?:[.,:]\d+)?))?)?"
    rf" ?(?:(?P<half>[ap])\.?m\b\.?)? ?[a-z/_]* ?(?:{_OFFSET})?(?: ?[a-z\[(][a-z/_)\]]*)?",
    re.IGNORECASE,
)
_ZONE_ONLY = re.compile(r"[+-]\d\d:?\d\d")
_ZERO_DATE = re.compile(r"0000-?00-?00[T 0:.]*")


class Parsed(NamedTuple):
    """A date and its time of day."""

    day: float
    """Days since ``EPOCH`` of the date as written; NaN if it is missing, infinite if the text is not a date."""

    time_us: float = 0.0
    """Microseconds since midnight, less the UTC offset if there is one; NaN if the time cannot be parsed."""

    has_short_year: bool = False


def order(texts: Iterable[str]) -> Order | None:
    """Infer whether year-last dates start with the day or the month; return ``None`` if both orders fit."""
    firsts, seconds = [0], [0]
    for text in texts:
        if (match := _YEAR_LAST.fullmatch(text)) and match["mark"] != ".":
            firsts.append(int(match["day"]))
            seconds.append(int(match["month"]))
    if max(firsts) > 12:
        return "day first"
    return "month first" if max(seconds) > 12 else None


def is_ambiguous(text: str) -> bool:
    """Whether a text is one date if it starts with the day, and another if it starts with the month."""
    match = _YEAR_LAST.fullmatch(text)
    return bool(match and match["mark"] != "." and int(match["day"]) != int(match["month"]) and not order([text]))


def parse(text: str, order: Order | None, year_cutoff: int = YEAR_CUTOFF) -> Parsed:
    """Parse one date. A two-digit year is accepted only beside a month name, which makes the order of fields clear."""
    match = next((match for pattern in _FORMATS if (match := pattern.fullmatch(text))), None)
    if match is None:
        return Parsed(np.inf)
    year, month, day = int(match["year"]), _month(match["month"]), int(match["day"])
    if match.re is _YEAR_LAST and match["mark"] != ".":  # with points the day comes first everywhere
        if order == "month first":
            month, day = day, month
        elif order is None and month != day:
            return Parsed(np.inf)
    if has_short_year := len(match["year"]) == 2:
        year = year_cutoff + (year - year_cutoff) % 100
    try:
        date = datetime.date(year, month, day)
    except ValueError:
        return Parsed(np.nan if _ZERO_DATE.fullmatch(text) else np.inf)  # MySQL's missing date
    return Parsed((date - EPOCH).days, _time_us(match["rest"] or ""), has_short_year)


def from_arrow(values: Any) -> tuple[F64, F64] | None:
    """Return ``day`` and ``time_us`` of a column of dates, timestamps or ISO 8601 strings, otherwise ``None``."""
    import pyarrow as pa
    from pyarrow import compute

    if not (pa.types.is_date(values.type) or pa.types.is_timestamp(values.type) or pa.types.is_string(values.type)):
        return None
    try:
        instants = values.cast(pa.timestamp("us", getattr(values.type, "tz", None)), safe=False)
        local = compute.local_timestamp(instants) if instants.type.tz else instants
    except pa.ArrowInvalid:
        return None
    instant_us, local_us = (timestamps.cast(pa.int64()).fill_null(0).to_numpy() for timestamps in (instants, local))
    day = local_us // DAY_US
    is_missing = values.is_null().to_numpy(zero_copy_only=False)
    return np.where(is_missing, np.nan, day), (instant_us - day * DAY_US).astype(np.float64)


def as_text(day: float) -> str:
    """Format days since ``EPOCH`` in ISO 8601, with the time of day unless it is midnight."""
    return str(np.datetime64(round(day * 86_400), "s")).replace("T", " ").removesuffix(" 00:00:00")


def _month(text: str) -> int:
    """Return the number of a month, or 0 for an unknown name."""
    if text.isdecimal():
        return int(text)
    return _MONTHS.get(unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode().lower(), 0)


def _time_us(text: str) -> float:
    if not any(map(str.isdigit, text)) or _ZONE_ONLY.fullmatch(text):
        return 0.0
    if not (match := _TIME.fullmatch(" ".join(text.split()))):
        return np.nan
    hour, minute = int(match["hour"]), int(match["minute"] or 0)
    second = float(re.sub("[,:]", ".", match["second"] or "0"))
    if hour > (12 if match["half"] else 24) or minute > 59 or second >= 61:
        return np.nan
    if match["half"]:
        hour = hour % 12 + 12 * (match["half"].lower() == "p")
    if match["sign"]:
        minute -= int(f"{match['sign']}1") * (60 * int(match["hours"]) + int(match["minutes"] or 0))
    return round((3600 * hour + 60 * minute + second) * 1e6)
