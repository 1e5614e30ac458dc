"""Parses locale-specific numbers for ``Table``: 81.5, 81,5, 1.234,5, 1'234.50, 11 250.

A column uses one notation. Most numbers reveal it: 81,5 and 1.234,5 have a decimal comma. A number such as 11.250 is
ambiguous unless another number in the file settles the notation.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal

import numpy as np

from fl.arrays import F64
from fl.data.tables.words import MISSING

Mark = Literal[".", ","]

OTHER: dict[Mark, Mark] = {".": ",", ",": "."}
"""The thousands separator that goes with each decimal separator."""

_SPACES = "[ \u00a0\u2009\u202f'’]"
"""Thousands separators that are valid in either notation."""

_NUMBER = r"^-?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?$|^[+-]?(?i:inf|infinity)$"


_QUOTED = r"""^(?:=?"([^"]*)"|'([^']*)')$"""
"""Quotes that the CSV parser left in place: after a space, or in a formula that preserves leading zeros."""


def trimmed(texts: Any) -> Any:
    """Strip surrounding whitespace and quotes, and turn missing-value words into nulls."""
    import pyarrow as pa
    from pyarrow import compute

    texts = compute.utf8_trim_whitespace(texts.cast(pa.string()))
    if _count(texts, _QUOTED):
        texts = compute.replace_substring_regex(texts, _QUOTED, r"\1\2")
    is_missing = compute.is_in(compute.utf8_lower(texts), value_set=pa.array(MISSING))
    return compute.if_else(is_missing, pa.scalar(None, pa.string()), texts)


def decimal_mark(columns: Iterable[Any]) -> Mark | None:
    """Infer the decimal separator by majority of the unambiguous numbers; return ``None`` on a tie."""
    votes = {".": 0, ",": 0}
    for texts in columns:
        for mark in OTHER:
            votes[mark] += _count(texts, _unambiguous_pattern(mark))
    if votes["."] == votes[","]:
        return None
    return "." if votes["."] > votes[","] else ","


def first_ambiguous(texts: Any, *, besides: Mark | None) -> int | None:
    """Return the index of the first ambiguous number, such as 11.250, whose separator is not ``besides``."""
    from pyarrow import compute

    row = compute.index(are_ambiguous(texts, besides=besides), True).as_py()
    return None if row < 0 else int(row)


def are_ambiguous(texts: Any, *, besides: Mark | None) -> Any:
    """Return an Arrow mask of the numbers that ``first_ambiguous`` looks for."""
    from pyarrow import compute

    marks = OTHER[besides] if besides else ".,"
    return compute.match_substring_regex(texts, rf"^[+-]?[1-9]\d{{0,2}}[{marks}]\d{{3}}$").fill_null(False)


def has_marks(texts: Any) -> bool:
    """Whether there is a number with a point or a comma."""
    return _count(texts, r"^[^a-zA-Z]*[.,]") > 0


def parse(texts: Any, decimal: Mark) -> tuple[F64, int | None]:
    """Parse trimmed strings. Return the numbers (NaN if missing) and the index of the first invalid one, if any."""
    import pyarrow as pa
    from pyarrow import compute

    original = texts
    texts = compute.replace_substring(texts, "−", "-")
    texts = compute.replace_substring_regex(texts, r"^\+(\d)", r"\1")
    for mark in (f"[{OTHER[decimal]}]", _SPACES):
        is_grouped = compute.match_substring_regex(texts, rf"^-?\d{{1,3}}(?:{mark}\d{{3}})+(?:[{decimal}]\d+)?$")
        if compute.any(is_grouped).as_py():
            texts = compute.if_else(is_grouped, compute.replace_substring_regex(texts, mark, ""), texts)
    if decimal == ",":
        # A point that is not a thousands separator is invalid here, and must not be read as a decimal point.
        texts = compute.replace_substring(compute.replace_substring(texts, ".", "?"), ",", ".")
    is_number = compute.match_substring_regex(texts, _NUMBER)
    floats = compute.if_else(is_number, texts, pa.scalar(None, texts.type)).cast(pa.float64())
    wrong = compute.index(compute.fill_null(compute.and_(compute.invert(is_number), original.is_valid()), False), True)
    row = wrong.as_py()
    return np.asarray(floats.to_numpy(zero_copy_only=False), np.float64), None if row < 0 else int(row)


def _unambiguous_pattern(decimal: Mark) -> str:
    """Return a pattern for numbers that can only be read with this decimal separator."""
    d, t = f"[{decimal}]", f"[{OTHER[decimal]}]"
    grouped = rf"\d{{1,3}}(?:{t}\d{{3}}){{2,}}|\d{{1,3}}(?:{t}\d{{3}})+{d}\d+|\d{{1,3}}(?:{_SPACES}\d{{3}})+{d}\d+"
    return rf"^[-+−]?(?:{grouped}|(?:\d{{4,}}|0+){d}\d+|\d{{0,3}}{d}(?:\d{{1,2}}|\d{{4,}})|\d*{d}\d+[eE][+-]?\d+)$"


def _count(texts: Any, pattern: str) -> int:
    from pyarrow import compute

    return int(compute.sum(compute.match_substring_regex(texts, pattern)).as_py() or 0)


def is_usual(texts: Any, mark: Mark) -> bool:
    """Whether at least half of a column's values contain the separator."""
    return bool(2 * _count(texts, f"[{mark}]") >= len(texts) - texts.null_count)


def are_unambiguous(texts: Any, decimal: Mark) -> Any:
    """Return an Arrow mask of the numbers that can only be read with this decimal separator."""
    from pyarrow import compute

    return compute.match_substring_regex(texts, _unambiguous_pattern(decimal)).fill_null(False)
