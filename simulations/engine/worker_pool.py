"""Numbered worker processes, each of which is replaced after a crash. The caller decides what happens to its jobs."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Iterator
from multiprocessing.connection import Connection, wait
from typing import Any, Generic, Protocol, TypeVar


class Worker(Protocol):
    """The interface of ``WorkerProcess`` that a pool uses."""

    pid: int
    pipe: Connection

    def stop(self, grace_s: float | None = 0) -> str:
        """Close the pipe, end the process, and describe its exit status."""


W = TypeVar("W", bound=Worker)


@dataclasses.dataclass(eq=False)
class ServedProcess:
    """A child of a ``ForkServer``, which alone receives its exit status and kills it."""

    pid: int
    pipe: Connection

    def stop(self, grace_s: float | None = 0) -> str:
        """See ``Worker``."""
        self.pipe.close()
        return "unknown status"


@dataclasses.dataclass(frozen=True, slots=True)
class Crash:
    """Received instead of a message from a worker that has died; ``status`` is as from ``WorkerProcess.stop``."""

    status: str


class WorkerPool(Generic[W]):
    """Starts a worker when it is first needed, and again after a crash.

    Args:
        start: Starts the worker with this number.
        grace_s: Time for a worker to exit after its pipe has closed, before it is killed.
    """

    def __init__(self, start: Callable[[int], W], *, grace_s: float = 0) -> None:
        self._start, self._grace_s = start, grace_s
        self._workers: dict[int, W] = {}

    def __iter__(self) -> Iterator[W]:
        return iter(self._workers.values())

    def ensure(self, number: int) -> W:
        """Return a worker, after starting or replacing it if necessary."""
        if number not in self._workers or self._workers[number].pipe.closed:
            self._workers[number] = self._start(number)
        return self._workers[number]

    def receive(self, busy: Iterable[W], timeout_s: float | None = None) -> Iterator[tuple[W, Any]]:
        """Wait for any of these workers, and yield each one that is ready with its next message or its ``Crash``."""
        workers = list(busy)
        ready = wait([worker.pipe for worker in workers], timeout_s)
        for worker in workers:
            if worker.pipe in ready:
                try:
                    message = worker.pipe.recv()
                except (EOFError, OSError):
                    message = Crash(worker.stop(self._grace_s))
                yield worker, message

    def close(self) -> None:
        """Stop all workers."""
        for worker in self:
            worker.pipe.close()  # all at once, so that they exit in parallel
        for worker in self:
            worker.stop(self._grace_s)
        self._workers.clear()
