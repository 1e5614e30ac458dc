"""Ends a stream as soon as its user loses the access with which it was opened.

Every change of access writes a row of the audit log, whichever process makes it. A stream therefore authenticates again
only after a new row, or when its credential expires. The streams of a process share each read of the newest row.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import TypeVar

from fastapi import Request
from starlette.concurrency import run_in_threadpool

from fl.errors import StorageError
from server.api.auth import CurrentUser, signed_in
from server.api.context import context_of
from server.api.errors import RateLimitError

T = TypeVar("T")

IDLE_CHECK_S = 0.5
"""Interval between the checks of a stream that has nothing to send."""


async def while_allowed(request: Request, current: CurrentUser, items: AsyncIterator[T]) -> AsyncIterator[T]:
    """Yield each item only if the user's access is unchanged after the item has arrived, and end once it is not."""
    access = _Access(request, current)
    while True:
        arrival = asyncio.ensure_future(anext(items, None))
        try:
            while not (await asyncio.wait([arrival], timeout=IDLE_CHECK_S))[0]:
                if not await access.is_unchanged(max_age_s=IDLE_CHECK_S):
                    return
        finally:
            arrival.cancel()
        item = arrival.result()
        if item is None or not await access.is_unchanged(max_age_s=0.0):
            return
        yield item


class _Access:
    """One stream's access, and the audit log's length when it was last authenticated."""

    def __init__(self, request: Request, current: CurrentUser) -> None:
        self._request = request
        self._current = current
        self._checked_rows: int | None = None

    async def is_unchanged(self, *, max_age_s: float) -> bool:
        """Access that cannot be checked counts as changed, so that the client reconnects."""
        context = context_of(self._request)
        with contextlib.suppress(StorageError, RateLimitError):
            rows = await context.audit_length.read(context.store, not_before=time.monotonic() - max_age_s)
            if rows == self._checked_rows and context.actions.users.now() <= self._current.expires_s:
                return True
            self._checked_rows = rows
            return await run_in_threadpool(signed_in, self._request) == self._current
        return False
