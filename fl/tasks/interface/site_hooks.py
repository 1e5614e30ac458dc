"""Lets the simulator, whose sites share one process, act whenever ``use_site`` switches to another site."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any

Hook = Callable[[Any], contextlib.AbstractContextManager[None]]
"""Takes a ``Site``, and returns the context in which its code runs."""

active: contextvars.ContextVar[tuple[Hook, ...]] = contextvars.ContextVar("site hooks", default=())


@contextlib.contextmanager
def around_sites(hook: Hook) -> Iterator[None]:
    """Apply a hook during the block, outside those that are already active."""
    token = active.set((hook, *active.get()))
    try:
        yield
    finally:
        active.reset(token)


@contextlib.contextmanager
def entered(site: object) -> Iterator[None]:
    """Run the block in the contexts of all active hooks."""
    with contextlib.ExitStack() as stack:
        for hook in active.get():
            stack.enter_context(hook(site))
        yield
