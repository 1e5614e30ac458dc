"""The number of rows in the audit log, which all open streams of a process poll together."""

from __future__ import annotations

import asyncio
import math
import time

from sqlalchemy import func, select
from starlette.concurrency import run_in_threadpool

from server.store import Store
from server.store.tables import Audit


class AuditLength:
    """The latest reading, and the time at which it began."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._rows = 0
        self._read_at = -math.inf

    async def read(self, store: Store, *, not_before: float) -> int:
        """Return the length as it was at this time of the monotonic clock, or later."""
        async with self._lock:
            if self._read_at < not_before:
                began = time.monotonic()
                self._rows = await run_in_threadpool(_count, store)
                self._read_at = began
            return self._rows


def _count(store: Store) -> int:
    with store.read() as session:
        return session.scalar(select(func.max(Audit.number))) or 0
