"""Runs the reading and the writing side of a connection together, for ``exchange`` and ``serverapps``."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


async def until_first_ends(*coroutines: Coroutine[Any, Any, object]) -> None:
    """Run coroutines until one returns or raises, cancel the others, and raise its exception, if any."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        errors = [task.exception() for task in tasks if not task.cancel() and not task.cancelled()]
    for error in filter(None, errors):
        raise error
