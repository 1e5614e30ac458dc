"""Ends asyncio tasks that call the centre."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Any

AGAIN_AFTER_S = 2.0


async def cancel_all(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel the tasks until they have ended, because a gRPC call that has just failed absorbs a cancellation."""
    while remaining := [task for task in tasks if task.cancel()]:
        await asyncio.wait(remaining, timeout=AGAIN_AFTER_S)
    await asyncio.gather(*tasks, return_exceptions=True)  # retrieves their exceptions
