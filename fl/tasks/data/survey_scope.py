"""Which rows a table's survey covers. It is a context, because users' ``Task.survey`` takes only the site."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator

is_training_only = contextvars.ContextVar("survey of the training rows", default=False)


@contextlib.contextmanager
def restricted(*, training_only: bool) -> Iterator[None]:
    """With ``training_only``, surveys in the block omit the evaluation rows under the default split too."""
    token = is_training_only.set(training_only)
    try:
        yield
    finally:
        is_training_only.reset(token)
