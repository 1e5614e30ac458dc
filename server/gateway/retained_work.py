"""Decides whether a site should keep its work for a run whose ServerApp is gone.

The gateway cannot tell a crash from a stop, and after a restart it knows nothing about the earlier ServerApps. The site
therefore names the run, and the store shows whether the scheduler will resume it. A run that only an operator can
resume loses its task and its replies, but keeps its work directories.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time

from fl.errors import StorageError
from fl.link import link_pb2 as link
from server.gateway import store_access
from server.gateway.nodes import Node
from server.gateway.request_states import MAX_REPORTED
from server.gateway.routing.router import Router
from server.scheduler import continuing
from server.store import Store

CACHED_S = 1.0
"""All sites of a run ask at about the same time."""
MAX_RUNNING_S = 12 * 3600.0
"""How long after an interruption a site may keep other runs waiting with a task that no run has asked for again."""


class RetainedWork:
    """Answers the sites' reports of retained work.

    Args:
        store: Has the runs' states. Without it, no run is ever resumed.
        router: Knows the connected ServerApps.
    """

    def __init__(self, store: Store | None, router: Router) -> None:
        self._store = store
        self._router = router
        self._started_at = time.monotonic()
        self._lock = asyncio.Lock()
        self._run_ids: dict[str, int] | None = None
        self._read_at = -math.inf

    async def answer(self, node: Node, report: link.ActivityReport) -> link.ActivityReply:
        """Return which work and processes the site should drop, and record for which run its task continues."""
        run_ids = await self._continuing_runs() if report.kept else {}
        if run_ids is None:  # the site asks again
            return link.ActivityReply()
        retained = report.kept[:MAX_REPORTED]
        resumable = await self._resumable_runs({work.run for work in retained} - run_ids.keys())
        if resumable is None:
            return link.ActivityReply()
        reply = link.ActivityReply()
        node.mailbox.continues_for = None
        for work in retained:
            run_id = run_ids.get(work.run)
            if run_id is None or (work.is_running and not self._may_continue(node, work, run_id)):
                reply.unwanted.append(work.run_id)
                if run_id is not None or work.run in resumable:
                    reply.resumable.append(work.run_id)
            elif work.is_running:
                node.mailbox.continues_for = run_id
                node.mailbox.wake()
            elif run_id != work.run_id:
                reply.suspended.append(work.run_id)
        return reply

    def _may_continue(self, node: Node, work: link.KeptWork, run_id: int) -> bool:
        if self._router.is_alive(work.run_id):  # its ServerApp has withdrawn the request
            return False
        interrupted_at = max(self._started_at, node.mailbox.interrupted_at)
        return node.has_message(run_id) or time.monotonic() - interrupted_at < MAX_RUNNING_S

    async def _resumable_runs(self, names: set[str]) -> set[str] | None:
        """Return those of some runs that may need their work directories; ``None`` if the store is unavailable."""
        if self._store is None or not names:
            return set()
        try:
            return await store_access.read(continuing.resumable, self._store, names)
        except StorageError:
            return None

    async def _continuing_runs(self) -> dict[str, int] | None:
        """Return the Flower run id, or 0, of each run that continues, by name; ``None`` if the store is unavailable."""
        if self._store is None:
            return {}
        async with self._lock:
            if time.monotonic() - self._read_at >= CACHED_S:
                self._run_ids = None
                with contextlib.suppress(StorageError):
                    self._run_ids = await store_access.read(continuing.flower_run_ids, self._store)
                self._read_at = time.monotonic()
            return self._run_ids
