"""Formats counts, text, lists and times for messages. Sizes and durations are in ``fl.console``."""

from __future__ import annotations

import datetime
import itertools
from collections.abc import Collection


def counted(number: float, one: str, many: str | None = None, *, formatted: str = "") -> str:
    """Format a number with its noun, and any verb, in the singular or plural.

    Example:
        >>> counted(1, "site"), counted(2400, "reply", "replies"), counted(1, "site is", "sites are")
        ('1 site', '2,400 replies', '1 site is')
    """
    return f"{formatted or format(number, ',')} {one if number == 1 else many or one + 's'}"


def one_line(text: str, limit: int | None = None, *, unprintable: str | None = None) -> str:
    r"""Collapse white space and truncate. For untrusted text, ``unprintable`` replaces each control character.

    Example:
        >>> one_line(" out of\n  memory", 10), one_line("a\tb\0", unprintable="?"), one_line("a \0b", unprintable=" ")
        ('out of mem', 'a b?', 'a b')
    """
    if unprintable is not None:
        text = "".join(letter if letter.isprintable() or letter.isspace() else unprintable for letter in text)
    return " ".join(text.split())[:limit]


def join_names(names: Collection[str], limit: int = 5) -> str:
    """List the first names, and count the others.

    Example:
        >>> join_names(["a", "b"], 2), join_names(["a", "b", "c"], 2)
        ('a, b', 'a, b and 1 more')
    """
    return ", ".join(itertools.islice(names, limit)) + (f" and {len(names) - limit} more" if len(names) > limit else "")


def format_utc(time_s: float) -> str:
    """Format a Unix time to the minute: ``1970-01-01 00:00 UTC``."""
    return f"{datetime.datetime.fromtimestamp(time_s, datetime.UTC):%Y-%m-%d %H:%M} UTC"
