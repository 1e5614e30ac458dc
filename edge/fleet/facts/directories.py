"""The fact that lists a directory on a host."""

from __future__ import annotations

import shlex

from pyinfra.api.facts import FactBase


class Entries(FactBase[tuple[str, ...]]):
    """The names in a directory; empty if there is none."""

    def command(self, path: str) -> str:
        """List one name per line."""
        return f"ls -A {shlex.quote(path)} 2>/dev/null || true"

    @staticmethod
    def default() -> tuple[str, ...]:
        """Return no names."""
        return ()

    def process(self, output: list[str]) -> tuple[str, ...]:
        """Return the lines."""
        return tuple(output)
