"""Dispatcher that runs a ClientApp in this process, one message at a time, while the ServerApp waits for replies."""

from __future__ import annotations

import time
from collections import deque

from simulations.engine.flower.client import Answer, Client, NodeJob
from simulations.engine.flower.contexts import Contexts


class SequentialDispatcher:
    """Runs jobs in submission order.

    Args:
        client: The ClientApp wrapper.
        contexts: The nodes' contexts.
    """

    def __init__(self, client: Client, contexts: Contexts) -> None:
        self._client = client
        self._contexts = contexts
        self._queue: deque[NodeJob] = deque()

    def submit(self, job: NodeJob) -> None:
        """Put a job at the end of the queue; nothing runs yet."""
        self._queue.append(job)

    def advance(self, timeout_s: float | None) -> list[Answer]:
        """Run the next job, however long it takes.

        Args:
            timeout_s: Ignored, because a client in this process cannot be interrupted.
        """
        while self._queue:
            job = self._queue.popleft()
            if has_expired(job):
                continue
            answer = self._client.answer(job, self._contexts.of(job.node_id))
            if answer.context is not None:
                self._contexts.keep(answer.context)
            return [answer]
        return []

    def close(self) -> None:
        """Discard the pending jobs."""
        self._queue.clear()


def has_expired(job: NodeJob) -> bool:
    """Whether a message is too old to be delivered."""
    metadata = job.message.metadata
    return metadata.created_at + metadata.ttl <= time.time()
