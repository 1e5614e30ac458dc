"""Wording that messages in every layer need."""

from __future__ import annotations


def counted(number: float, one: str, many: str | None = None, *, formatted: str = "") -> str:
    """Format a number with its noun, and any verb, in the singular or plural.

    Example:
        >>> counted(1, "site"), counted(2400, "reply", "replies"), counted(1, "site is", "sites are")
        ('1 site', '2,400 replies', '1 site is')
    """
    return f"{formatted or format(number, ',')} {one if number == 1 else many or one + 's'}"
