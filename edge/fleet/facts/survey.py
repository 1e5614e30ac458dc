"""Collect many facts with one SSH command, because on a slow connection round trips dominate. Used by the worker."""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from pyinfra.api.facts import FactBase

from fl.system.json_types import to_json_types

Part = tuple[type[FactBase[Any]], Mapping[str, Any]]
"""A fact and its arguments."""


def name_of(fact: type[FactBase[Any]], arguments: Mapping[str, Any]) -> str:
    """Return the cache key for a fact and its arguments."""
    return f"{fact.__name__}({', '.join(f'{key}={arguments[key]}' for key in sorted(arguments))})"


class Survey:
    """A batch of facts that is collected with one shell script.

    Args:
        parts: The facts and their arguments.
    """

    def __init__(self, parts: Sequence[Part]) -> None:
        self.parts = tuple(parts)
        # The separator is random so that no command's output can contain it, by accident or on purpose.
        self._mark = f"--{secrets.token_hex(8)}--"

    @property
    def command(self) -> str:
        """The shell script for all facts. A failing command does not affect the others."""
        commands = [fact().command(**arguments) for fact, arguments in self.parts]
        # The leading newline puts the separator on its own line even after output without a final newline.
        separator = f"printf '\\n%s\\n' '{self._mark}'"
        return "\n".join(f"{separator}; ( {command}\n) 2>/dev/null </dev/null" for command in commands) + "\necho"

    def read(self, output: Sequence[str]) -> dict[str, Any]:
        """Parse the script's output into fact values, keyed by ``name_of``.

        Raises:
            ValueError: If the output is truncated.
        """
        pieces: list[list[str]] = []
        for line in output:
            if line == self._mark:
                pieces.append([])
            elif pieces:
                pieces[-1].append(line)
        if len(pieces) != len(self.parts):
            raise ValueError(f"{len(pieces)} of {len(self.parts)} facts were returned")
        answers = {}
        pieces = [piece[:-1] if piece[-1:] == [""] else piece for piece in pieces]
        for (fact, arguments), lines in zip(self.parts, pieces, strict=True):
            answers[name_of(fact, arguments)] = fact().process(lines) if lines else fact().default()
        return answers


def plain(value: Any) -> Any:
    """Convert a fact's value to JSON-serialisable types."""
    return to_json_types(value, _unpack)


def _unpack(value: Any) -> Any:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return sorted(value) if isinstance(value, (set, frozenset)) else value
