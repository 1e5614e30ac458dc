"""Defaults that behave differently from the same number written by the user."""

from __future__ import annotations


class Default(float):
    """The value of a key that the run file does not have."""


def is_written(value: float) -> bool:
    """Return whether a value comes from a run file, a stored run or a program."""
    return not isinstance(value, Default)
