"""Says which part of a study an error concerns, and which errors a subgroup may report."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from fl.errors import FLError, RunError


class TermError(RunError):
    """A model's terms or weights cannot be used as written. The message reveals no count and no outcome."""


@contextlib.contextmanager
def naming(part: str) -> Iterator[None]:
    """Start the message of an error with the name of a study's part, if it has one."""
    try:
        yield
    except FLError as err:
        if part:
            err.message, err.public = f"in {part}: {err.message}", err.public and f"in {part}: {err.public}"
            err.args = (err.message,)
        raise
