"""Base classes for the facts that are empty, instead of ``None``, if their command prints nothing."""

from typing import TypeVar

from pyinfra.api.facts import FactBase

V = TypeVar("V")


class TextFact(FactBase[str]):
    """A fact whose value is a string."""

    @staticmethod
    def default() -> str:
        """Return the empty string."""
        return ""


class MappingFact(FactBase[dict[str, V]]):
    """A fact with a value for each name."""

    @staticmethod
    def default() -> dict[str, V]:
        """Return no entries."""
        return {}
