"""Hides this process's arguments from a user's code, which may parse them as its own."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

_hidden: list[list[str]] = []
"""The earlier values of ``sys.argv``, the program's own first."""


def own_arguments() -> list[str]:
    """Return the arguments of this program, also while they are hidden."""
    argv = _hidden[0] if _hidden else sys.argv
    return argv[1:]


@contextlib.contextmanager
def hidden(is_enabled: bool = True) -> Iterator[None]:
    """Leave only the program's name in ``sys.argv`` during the block."""
    if not is_enabled:
        yield
        return
    original = sys.argv
    _hidden.append(original)
    sys.argv = original[:1]
    try:
        yield
    finally:
        sys.argv = original
        _hidden.pop()
