"""Per-column recoding rules, and the read request that ``files.open_table`` passes to each file format's reader."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fl.arrays import F64
from fl.data.tables import days, notation, words

Censored = Literal["refuse", "limit", "half", "missing"]
"""How to read a censored value: a measurement outside the detection limits, written as ``<0.5`` or ``>300``."""

_CENSORED_PATTERN = r"^(?:[<>]=?|[≤≥])\s*([-+−]?[.,]?\d)"
"""Matches the comparison sign of a censored value; group 1 is the start of the number."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class ColumnRules:
    """How the values of one column are recoded. The default changes nothing and warns of nothing."""

    recodings: Sequence[tuple[words.Value, str | None]] = ()
    """Pairs of a value in the file and its replacement, ``None`` for a missing value. The first match counts."""

    listed: Sequence[words.Value] = ()
    """The categories or classes that the run file lists for this column."""

    is_yes_no: bool = False
    censored: Censored | None = None
    """``refuse`` (or ``None``) rejects ``<0.5``, ``limit`` reads 0.5, ``half`` 0.25 and ``missing`` NaN."""

    year_cutoff: int | None = None
    """The earliest year that a two-digit year can mean; ``None`` for ``days.YEAR_CUTOFF``."""
    warns: bool = False
    """Whether suspicious values are reported."""
    is_nested: bool = False
    """Whether a cell of a JSON file may be a list or an object; see ``json_records.unwrap``."""
    is_text: bool = False
    """Whether the column is for a tokenizer, so that its strings are neither stripped nor read as dates."""

    def recode(self, text: str, *, is_number: bool = False) -> str | None:
        """Return a value's replacement, or the value itself. Set ``is_number`` if the file stores it as a number."""
        index = self.matchers[is_number](text) if self.recodings else None
        return text if index is None else self._unique_recodings[index][1]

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

            signs = r"^(?:<=?|≤)\s*[.,]?\d" if self.censored == "half" else _CENSORED_PATTERN
            is_censored = mask(compute.match_substring_regex(notation.trimmed(texts), signs))
            result_N = np.where(is_censored, result_N / 2 if self.censored == "half" else np.nan, result_N)
        for source, replacement in reversed(self._numeric_recodings):
            if (number := words.number(source)) is not None:
                # A float32 column holds -999.9 only approximately.
                matches = (values_N == number) | (values_N == float(np.float32(number)) if number % 1 else False)
            elif texts is not None:
                matches = mask(_is_among(texts, [source]))
            else:
                continue
            result_N = np.where(matches, replacement, result_N)
        return result_N

    def parsable(self, texts: Any) -> Any:
        """Prepare numeric strings for parsing: trim them, and remove recoded words and the signs of censored values."""
        import pyarrow as pa
        from pyarrow import compute

        if sources := [source for source, _ in self._numeric_recodings if words.number(source) is None]:
            texts = compute.if_else(_is_among(texts, sources), pa.scalar(None, pa.string()), texts)
        texts = notation.trimmed(texts)
        if self.censored in (None, "refuse"):
            return texts
        return compute.replace_substring_regex(texts, _CENSORED_PATTERN, r"\1")

    @property
    def number_codes(self) -> dict[float | str, float]:
        """The replacements of ``recode_numbers``, by number or lower-case word, for reading a single value."""
        codes: dict[float | str, float] = {}
        for source, replacement in reversed(self._numeric_recodings):
            if (number := words.number(source)) is None:
                codes[source.lower()] = replacement
            else:
                codes[number] = codes[float(np.float32(number)) if number % 1 else number] = replacement
        return codes

    @property
    def needs_text(self) -> bool:
        """Whether a word that parsers take for a missing value, such as ``ND``, is recoded to a number."""
        return any(words.is_missing(source) and not np.isnan(number) for source, number in self._numeric_recodings)

    @property
    def missing_days(self) -> list[float]:
        """The missing-value codes that are dates, as days since ``days.EPOCH``."""
        return [days.parse(str(source), None).day for source, replacement in self.recodings if replacement is None]

    def widen(self, values_N: npt.NDArray[Any]) -> tuple[F64, npt.NDArray[np.bool_]]:
        """Convert float16 or float32 to float64, and restore the codes that the narrow type has rounded.

        Returns:
            The values, and a mask of those that could be either of two categories.
        """
        with np.errstate(over="ignore"):
            rounded = self.codes.astype(values_N.dtype)
        wide_N, is_ambiguous_N = values_N.astype(np.float64), np.zeros(values_N.shape, np.bool_)
        for value in np.intersect1d(rounded[(rounded != self.codes) & np.isfinite(rounded)], values_N):
            codes = self.codes[rounded == value]
            wide_N[values_N == value] = codes[0]
            if self.listed and len({self.recode(str(words.as_text(c)), is_number=True) for c in codes.tolist()}) > 1:
                is_ambiguous_N |= values_N == value
        return wide_N, is_ambiguous_N

    @functools.cached_property
    def codes(self) -> F64:
        """The numbers that the settings list or recode."""
        named = (*self.listed, *(source for source, _ in self.recodings))
        numbers = (words.number(str(words.as_text(value)), any_zeros=True) for value in named)
        return np.unique(np.array([number for number in numbers if number is not None], np.float64))

    @functools.cached_property
    def _unique_recodings(self) -> list[tuple[words.Value, str | None]]:
        first = {words.as_text(pair[0]): pair for pair in reversed(self.recodings)}
        return [pair for pair in self.recodings if first[words.as_text(pair[0])] is pair]

    @functools.cached_property
    def matchers(self) -> dict[bool, Callable[[str], int | None]]:
        return {
            flag: words.value_matcher([source for source, _ in self._unique_recodings], is_number=flag)
            for flag in (False, True)
        }

    @functools.cached_property
    def _numeric_recodings(self) -> list[tuple[str, float]]:
        """The recodings that give a number or NaN. The others apply only in runs that read the column as text."""
        pairs = (
            (str(words.as_text(original)), np.nan if replacement is None else words.number(replacement))
            for original, replacement in self._unique_recodings
        )
        return [(source, number) for source, number in pairs if number is not None]


@dataclasses.dataclass(frozen=True, kw_only=True)
class ReaderArguments:
    """The arguments that ``open_table`` passes to the reader of a file format; see there for each field."""

    columns: Sequence[str]
    numbers: Sequence[str]
    separator: str
    decimal: notation.Mark | None
    encoding: str | None
    header: Sequence[str] | None
    rules: Mapping[str, ColumnRules]
    keeps_empty: bool = dataclasses.field(default=False, kw_only=True)
    is_lenient: bool = False

    def is_text(self, column: str) -> bool:
        return column in self.rules and self.rules[column].is_text

    def parses_as_number(self, column: str) -> bool:
        """Whether a reader may convert a column to numbers itself."""
        return column in self.numbers and not self.rules.get(column, ColumnRules()).needs_text


def _is_among(texts: Any, sources: Sequence[str]) -> Any:
    import pyarrow as pa
    from pyarrow import compute

    lower = compute.utf8_lower(compute.utf8_trim_whitespace(texts))
    return compute.is_in(lower, value_set=compute.utf8_lower(pa.array(sources, pa.string())))


def mask(booleans: Any) -> Any:
    return booleans.fill_null(False).to_numpy(zero_copy_only=False)
