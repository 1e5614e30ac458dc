"""The settings with which one table and each of its columns are read."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import numpy as np

from fl.arrays import F64
from fl.data.tables import days, notation, words

Censored = Literal["refuse", "limit", "half", "missing"]

_LIMIT = r"^(?:[<>]=?|[≤≥])\s*([-+−]?[.,]?\d)"


@dataclasses.dataclass(frozen=True, kw_only=True)
class ColumnRules:
    """How the values of one column are recoded. The default changes nothing and warns of nothing."""

    recodings: Sequence[tuple[words.Value, str | None]] = ()
    """Pairs of a value in the file and its replacement, ``None`` for a missing value. The first match counts."""

    listed: Sequence[words.Value] = ()
    """The column's categories or classes."""

    is_yes_no: bool = False
    censored: Censored | None = None
    year_cutoff: int | None = None
    warns: bool = False
    """Whether suspicious values are reported."""

    def recode(self, text: str, *, is_number: bool = False) -> str | None:
        """Return a value's replacement, or the value itself. Set ``is_number`` if the file stores it as a number."""
        place = self._find[is_number](text) if self.recodings else None
        return text if place is None else self._unique[place][1]

    def recode_numbers(self, values_N: F64, texts: Any | None, factor: float) -> F64:
        """Apply the site's factor and all rules to a column of numbers.

        Args:
            values_N: The parsed numbers, in the file's unit. Not modified.
            texts: The cells that they were parsed from, if these are texts.
            factor: Converts the file's unit. Replacements are in the run file's unit already.
        """
        result_N = values_N * factor if factor != 1 else values_N
        if texts is not None and self.censored in ("half", "missing"):
            from pyarrow import compute

            signs = r"^(?:<=?|≤)\s*[.,]?\d" if self.censored == "half" else _LIMIT
            is_censored = _mask(compute.match_substring_regex(notation.trimmed(texts), signs))
            result_N = np.where(is_censored, result_N / 2 if self.censored == "half" else np.nan, result_N)
        for source, replacement in reversed(self._numeric):
            if (number := words.number(source)) is not None:
                # A float32 column holds -999.9 only approximately.
                matches = (values_N == number) | (values_N == float(np.float32(number)) if number % 1 else False)
            elif texts is not None:
                matches = _mask(_is_among(texts, [source]))
            else:
                continue
            result_N = np.where(matches, replacement, result_N)
        return result_N

    def parsable(self, texts: Any) -> Any:
        """Prepare numeric strings for parsing: trim them, and remove recoded words and the signs of censored values."""
        import pyarrow as pa
        from pyarrow import compute

        if sources := [source for source, _ in self._numeric if words.number(source) is None]:
            texts = compute.if_else(_is_among(texts, sources), pa.scalar(None, pa.string()), texts)
        texts = notation.trimmed(texts)
        return texts if self.censored in (None, "refuse") else compute.replace_substring_regex(texts, _LIMIT, r"\1")

    @property
    def needs_text(self) -> bool:
        """Whether a word that parsers take for a missing value, such as ``ND``, is recoded to a number."""
        return any(words.is_missing(source) and not np.isnan(number) for source, number in self._numeric)

    @property
    def missing_days(self) -> list[float]:
        """The missing-value codes that are dates, as days since ``days.EPOCH``."""
        return [days.parse(str(source), None).day for source, replacement in self.recodings if replacement is None]

    @functools.cached_property
    def _unique(self) -> list[tuple[words.Value, str | None]]:
        first = {words.as_text(pair[0]): pair for pair in reversed(self.recodings)}
        return [pair for pair in self.recodings if first[words.as_text(pair[0])] is pair]

    @functools.cached_property
    def _find(self) -> dict[bool, Callable[[str], int | None]]:
        return {
            flag: words.value_matcher([source for source, _ in self._unique], is_number=flag) for flag in (False, True)
        }

    @functools.cached_property
    def _numeric(self) -> list[tuple[str, float]]:
        """The recodings that give a number or NaN. A site's other ones are for runs that read the column as text."""
        pairs = ((str(words.as_text(it)), np.nan if new is None else words.number(new)) for it, new in self._unique)
        return [(source, number) for source, number in pairs if number is not None]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Request:
    """The arguments that ``open_table`` passes to the reader of a file format."""

    columns: Sequence[str]
    numbers: Sequence[str]
    separator: str
    decimal: notation.Mark | None
    words: Sequence[str]
    header: Sequence[str] | None
    rules: Mapping[str, ColumnRules]

    def parses_as_number(self, column: str) -> bool:
        """Whether a reader may convert a column to numbers itself."""
        return column in self.numbers and not self.rules.get(column, ColumnRules()).needs_text


def _is_among(texts: Any, sources: Sequence[str]) -> Any:
    import pyarrow as pa
    from pyarrow import compute

    lower = compute.utf8_lower(compute.utf8_trim_whitespace(texts))
    return compute.is_in(lower, value_set=compute.utf8_lower(pa.array(sources, pa.string())))


def _mask(booleans: Any) -> Any:
    return booleans.fill_null(False).to_numpy(zero_copy_only=False)
