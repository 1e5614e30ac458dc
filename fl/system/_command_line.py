"""Hides this process's arguments from a user's code, which may parse them as its own."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def hidden(is_enabled: bool = True) -> Iterator[None]:
    """Leave only the program's name in ``sys.argv`` during the block."""
    if not is_enabled:
        yield
        return
    original = sys.argv
    sys.argv = original[:1]
    try:
        yield
    finally:
        sys.argv = original
