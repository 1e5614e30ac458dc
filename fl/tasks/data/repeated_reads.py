"""Lets the steps of one request share what they read, such as the three steps of an analysis's data check.

It is a context, because the steps meet only in methods that users may override. Nothing outlasts the block.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any, TypeVar, cast

T = TypeVar("T")

_latest: contextvars.ContextVar[dict[str, tuple[object, object, Any]] | None] = contextvars.ContextVar(
    "latest reads", default=None
)


@contextlib.contextmanager
def shared() -> Iterator[None]:
    """Enable ``read_once`` in the block."""
    token = _latest.set({})
    try:
        yield
    finally:
        _latest.reset(token)


def read_once(what: str, task: object, site: object, read: Callable[[], T]) -> T:
    """Return ``read()``, or its result in the latest call for ``what``, if an equal task read the same site object."""
    latest = _latest.get()
    if latest is None:
        return read()
    if not (what in latest and latest[what][0] == task and latest[what][1] is site):
        latest.pop(what, None)  # frees the earlier result before the next one is read
        latest[what] = task, site, read()
    return cast("T", latest[what][2])
