"""Normalises and matches the text of table cells: column names, classes, yes/no values and missing values."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

Value = str | int | float | bool
"""A value that a setting lists. A number matches any spelling of that number; a text matches only that text."""

MISSING = (
    *("", "na", "n/a", "n.a.", "nan", "nat", "null", "(null)", "\\n", "none", "nil", "<na>"),
    *("-", "--", "---", "–", "—", "_", "?", ".", "...", "…"),
    *("missing", "unknown", "not available", "not done"),
    *("k.a.", "k. a.", "keine angabe", "fehlt", "fehlend", "leer", "unbekannt", "n.b.", "n. b.", "nicht bestimmt"),
    *("n.d.", "n. d.", "nd", "n.r.", "nr", "manquant", "inconnu", "vide", "non renseigné"),
    # Spreadsheet error values in English, German, French and Italian.
    *("#n/a", "#na", "#null!", "#div/0!", "#value!", "#ref!", "#name?", "#num!"),
    *("#nv", "#wert!", "#bezug!", "#zahl!", "#nul!", "#valeur!", "#nom?", "#nombre!", "#n/d"),
)
"""Lower-case strings that denote a missing value."""

TRUE = ("true", "1", "yes", "y", "t", "ja", "j", "wahr", "oui", "o", "vrai", "si", "sí", "on", "checked")
FALSE = ("false", "0", "no", "n", "f", "nein", "falsch", "non", "faux", "off", "unchecked")

NONE = ("none", "nil", "kein", "keine", "aucun", "aucune")
"""Words that mean no in a yes/no column."""

PYTHON_NONE = "None"
"""How Python writes a missing value; the one spelling of ``NONE`` that stays missing in a yes/no column."""

_NUMBER = re.compile(r"[-+]?(?P<zeros>0+(?=\d))?(?:\d+[.,]?\d*|[.,]\d+)(?:(?<=[.,]\d)\d*e[-+]?\d+|e[-+]\d+)?", re.ASCII)


def as_text(value: Any) -> str | None:
    """Format a value canonically: ``1`` for 1 and 1.0, ``true`` for true, strings without surrounding space."""
    if value is None or value != value:  # NaN differs from itself
        return None
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(value).strip()


_INVISIBLE = dict.fromkeys(map(ord, "\u00ad\u200b\u200c\u200d\u2060\ufeff"))


def normalise(text: str) -> str:
    """Normalise a string for comparison: Unicode form, invisible characters, case, outer quotes and spaces."""
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text).translate(_INVISIBLE)
    return " ".join(unquoted(text.casefold().strip()).split())


def unquoted(text: str) -> str:
    """Strip surrounding quotes, which a CSV parser keeps if a space precedes them."""
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" else text


def is_missing(text: str | None) -> bool:
    """Whether a string denotes a missing value."""
    return text is None or normalise(text) in MISSING


def parse_boolean(text: str) -> bool | None:
    """Parse a spelling of true or false; return ``None`` if it is neither."""
    word = normalise(text)
    value = number(word, any_zeros=True)
    return True if word in TRUE or value == 1 else False if word in FALSE or value == 0 else None


def yes_no_value(text: str) -> float:
    """Read a cell of a yes/no column: 1 or 0, NaN if it is missing, and -1 if it is invalid."""
    if (is_true := parse_boolean(text)) is not None:
        return float(is_true)
    if normalise(text) in NONE and text != PYTHON_NONE:
        return 0.0
    return math.nan if is_missing(text) else -1


def number(text: str, *, any_zeros: bool = False) -> float | None:
    """Parse a number. With a leading zero the string is a code, not a number, unless ``any_zeros`` is set."""
    match = _NUMBER.fullmatch(text.lower())
    return float(text.replace(",", ".")) if match and (any_zeros or not match["zeros"]) else None


def value_matcher(values: Sequence[Value], *, is_number: bool = False) -> Callable[[str], int | None]:
    """Return a function that finds the index of a cell among listed values, ignoring letter case and spaces.

    ``1.0`` matches the number 1, but ``250.10`` does not match the text ``"250.1"``, and ``042`` matches only the text
    ``"042"``. Texts that are all single digits count as numbers. If the values are true and false, so are their
    spellings.

    Args:
        values: The listed values.
        is_number: Whether the file stores the cells as numbers. Their zeros are lost, so texts match by value too.
    """
    names = [str(as_text(value)) for value in values]
    exact = {name: index for index, name in enumerate(names)}
    loose = _unambiguous((normalise(name), index) for index, name in enumerate(names))
    by_value = is_number or all(re.fullmatch(r"-?\d", name) for name in names)
    numbers = _unambiguous(
        (number(name, any_zeros=True), index)
        for index, (name, value) in enumerate(zip(names, values, strict=True))
        if by_value or not isinstance(value, str)
    )
    numbers.pop(None, None)
    numbers = _unambiguous((near, index) for code, index in numbers.items() for near in _as_float32(code)) | numbers
    are_truths = {normalise(name) for name in names} == {"true", "false"}

    def find_index(text: str) -> int | None:
        if text in exact:
            return exact[text]
        word = normalise(unquoted(text[1:]) if text.startswith('="') else text)  # a formula keeps leading zeros
        if word in loose:
            return loose[word]
        if are_truths and (is_true := parse_boolean(text)) is not None:
            return loose["true" if is_true else "false"]
        if exact.keys() == {"0", "1"} and word in ("true", "false", "checked", "unchecked"):
            return exact["1" if word in TRUE else "0"]
        return numbers.get(number(word))

    return find_index


def category_indexer(values: Sequence[Value], *, is_number: bool = False) -> Callable[[str], float]:
    """Like ``value_matcher``, but the function returns NaN for a missing value and ``len(values)`` for any other."""
    find_index = value_matcher(values, is_number=is_number)

    def category_index(text: str) -> float:
        index = find_index(text)
        return (math.nan if is_missing(text) else len(values)) if index is None else index

    return category_index


def _as_float32(code: float) -> set[float]:
    """Return what a code with decimals becomes on its way through float32: 38.9 is 38.900001525878906 or 38.9000015."""
    if code.is_integer() or not math.isfinite(code) or (rounded := float(np.float32(code))).is_integer():
        return set()
    return {rounded, *(float(f"{rounded:.{digits}g}") for digits in (8, 9, 15, 16))}


def _unambiguous(pairs: Iterable[tuple[Any, int]]) -> dict[Any, int]:
    found: dict[Any, list[int]] = {}
    for key, place in pairs:
        found.setdefault(key, []).append(place)
    return {key: indices[0] for key, indices in found.items() if len(indices) == 1}
