"""Checks one-line texts, which people often paste from a word processor or a web page."""

from __future__ import annotations

import unicodedata

from fl.errors import ConfigError

_TYPOGRAPHIC = "\u00ad\u200b\u200c\u200d\u2060"
"""The soft hyphen, and the zero-width characters that allow or prevent a break or a ligature."""


def is_one_line(text: str) -> bool:
    """Like ``str.isprintable``, but also true with no-break spaces, other typographic spaces and soft hyphens."""
    return all(
        letter.isprintable() or letter in _TYPOGRAPHIC or unicodedata.category(letter) == "Zs" for letter in text
    )


def check_line(key: str, text: str, max_chars: int) -> None:
    """Raise ``ConfigError`` with the text's length, or with the position of a line break or control character."""
    rule = f"{key} must be one line of at most {max_chars} characters"
    if len(text) > max_chars:
        raise ConfigError(f"{rule}, but has {len(text):,}", hint="shorten it")
    for position, letter in enumerate(text, 1):
        if not is_one_line(letter):
            raise ConfigError(
                f"{rule}, but character {position} is the invisible U+{ord(letter):04X}", hint="remove it"
            )
