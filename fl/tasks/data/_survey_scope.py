"""What a query needs of a survey. It is a context, because users' ``Task.survey`` takes only the site."""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
from collections.abc import Iterator


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """The rows and values that the built-in surveys read."""

    training_only: bool = False
    """Whether a table's evaluation rows are left out under the default split too."""

    needs_values: bool = True
    """Without values, a dataset's examples are counted but not loaded."""


_current: contextvars.ContextVar[Scope | None] = contextvars.ContextVar("survey scope", default=None)


def current() -> Scope:
    """Return the scope of the query that is being answered."""
    return _current.get() or Scope()


@contextlib.contextmanager
def using(scope: Scope) -> Iterator[None]:
    """Apply a scope to the surveys in the block."""
    token = _current.set(scope)
    try:
        yield
    finally:
        _current.reset(token)
