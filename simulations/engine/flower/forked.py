"""Dispatcher that runs a ClientApp in forked workers, with the same results as in a single process.

Any worker can serve any node, because the node's context is sent with the message and returned with the reply. If a
worker crashes, its message goes to another. Data shared by many messages, such as the global model, is sent to each
worker only once.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import pickle
from collections import deque
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection

from flwr.app import Context

from simulations.engine.flower.client import Answer, Client, NodeJob, crashed
from simulations.engine.flower.contexts import Contexts
from simulations.engine.flower.sequential import has_expired
from simulations.engine.process import ForkServer
from simulations.engine.worker_pool import Crash, ServedProcess, WorkerPool

MAX_CRASHES = 3
"""Worker crashes after which a message gets an error reply."""

SMALL_BYTES = 4096
"""Data smaller than this is cheaper to resend than to cache."""

CACHE_MAX_AGE = 4
"""A worker evicts cached data that this many consecutive messages have not used."""


class ForkedDispatcher:
    """Runs jobs in workers. The jobs of one node run one at a time, in order.

    Args:
        client: The ClientApp wrapper.
        contexts: The nodes' contexts.
        workers: Number of processes.
    """

    def __init__(self, client: Client, contexts: Contexts, workers: int) -> None:
        self._contexts = contexts
        self._queue: deque[NodeJob] = deque()
        self._done: list[Answer] = []
        self._crashes: dict[int, int] = {}
        self._fork_server = ForkServer(lambda pipe: _serve(client, pipe))
        self._workers = WorkerPool(lambda _number: _Worker(*self._fork_server.fork()))
        try:
            for number in range(workers):
                self._workers.ensure(number)
        except BaseException:
            self._fork_server.close()
            raise

    @property
    def pids(self) -> list[int]:
        """The workers' process IDs."""
        return [worker.pid for worker in self._workers]

    def submit(self, job: NodeJob) -> None:
        """Start a job as soon as a worker is free and the node's earlier jobs are done."""
        self._queue.append(job)
        self._dispatch()

    def advance(self, timeout_s: float | None) -> list[Answer]:
        """Wait until a worker is done, and give it its next job.

        Args:
            timeout_s: Maximum time to wait.

        Returns:
            Answers, perhaps none, in the order of their jobs.
        """
        self._dispatch()  # drop expired messages instead of waiting for them
        busy = [worker for worker in self._workers if worker.job]
        if busy and not self._done:
            for worker, answer in self._workers.receive(busy, timeout_s):
                assert worker.job is not None
                job, worker.job = worker.job, None
                if isinstance(answer, Crash):
                    self._handle_crash(job)
                else:
                    self._handle_answer(answer)
            self._dispatch()
        done, self._done = self._done, []
        return sorted(done, key=lambda answer: answer.serial)

    def close(self) -> None:
        """Stop all workers, even during a job."""
        self._queue.clear()
        self._workers.close()
        self._fork_server.close()

    def _dispatch(self) -> None:
        busy = {worker.job.node_id for worker in self._workers if worker.job}
        for number, worker in enumerate(self._workers):
            if worker.job is None and (job := self._next(busy)):
                busy.add(job.node_id)
                running = self._workers.ensure(number)
                with contextlib.suppress(ConnectionError):  # it has died since its last answer, which the pool detects
                    running.send_job(job, self._contexts.of(job.node_id))

    def _next(self, busy: set[int]) -> NodeJob | None:
        index = 0
        while index < len(self._queue):
            if has_expired(self._queue[index]):
                del self._queue[index]
            elif self._queue[index].node_id in busy:
                index += 1
            else:
                job = self._queue[index]
                del self._queue[index]
                return job
        return None

    def _handle_answer(self, answer: Answer) -> None:
        self._crashes.pop(answer.serial, None)
        if answer.context is not None:
            self._contexts.keep(answer.context)
        self._done.append(answer)

    def _handle_crash(self, job: NodeJob) -> None:
        """Requeue a crashed worker's job, or fail the job if it has crashed too many workers."""
        self._crashes[job.serial] = self._crashes.get(job.serial, 0) + 1
        if self._crashes[job.serial] < MAX_CRASHES:
            self._queue.appendleft(job)
        else:
            self._done.append(crashed(job, f"{MAX_CRASHES} worker processes crashed while handling this message"))


@dataclasses.dataclass(slots=True)
class _CacheEntry:
    """Data in a worker's cache. The reference prevents its ``id`` from being reused."""

    number: int
    data: bytes
    used: int


class _Worker(ServedProcess):
    """The parent's handle on a worker: its pipe, its current job and the contents of its cache."""

    def __init__(self, pid: int, pipe: Connection) -> None:
        super().__init__(pid, pipe)
        self.job: NodeJob | None = None
        self._cache: dict[int, _CacheEntry] = {}
        self._jobs_sent = 0
        self._numbers = 0

    def send_job(self, job: NodeJob, context: Context) -> None:
        """Send a job, replacing data that the worker has cached with cache keys."""
        self.job = job
        self._jobs_sent += 1
        old = [key for key, held in self._cache.items() if held.used < self._jobs_sent - CACHE_MAX_AGE]
        evicted = [self._cache.pop(key).number for key in old]
        new: dict[int, bytes] = {}
        packed = io.BytesIO()
        _Pickler(packed, lambda data: self._cache_key(data, new)).dump((job, context))
        self.pipe.send((evicted, list(new)))
        for data in new.values():
            self.pipe.send_bytes(data)
        self.pipe.send_bytes(packed.getbuffer())

    def _cache_key(self, data: bytes, new: dict[int, bytes]) -> int:
        """Return the cache key for data, and add the data to ``new`` if the worker does not have it."""
        held = self._cache.get(id(data))
        if held is None:
            self._numbers += 1
            held = self._cache[id(data)] = _CacheEntry(self._numbers, data, self._jobs_sent)
            new[held.number] = data
        held.used = self._jobs_sent
        return held.number


class _Pickler(pickle.Pickler):
    """Pickles large byte strings as cache keys."""

    def __init__(self, file: io.BytesIO, name: Callable[[bytes], int]) -> None:
        super().__init__(file, protocol=5)
        self._cache_key = name

    def persistent_id(self, obj: object) -> int | None:
        """Return the cache key for large data, and ``None`` for anything else."""
        return self._cache_key(obj) if type(obj) is bytes and len(obj) >= SMALL_BYTES else None


class _Unpickler(pickle.Unpickler):
    """Resolves cache keys in the worker."""

    def __init__(self, packed: bytes, held: Mapping[int, bytes]) -> None:
        super().__init__(io.BytesIO(packed))
        self._cache = held

    def persistent_load(self, number: int) -> bytes:
        """Return the cached data."""
        return self._cache[number]


def _serve(client: Client, pipe: Connection) -> None:
    """Answer jobs until the pipe closes."""
    held: dict[int, bytes] = {}
    while True:
        evicted, new = pipe.recv()
        for number in evicted:
            del held[number]
        for number in new:
            held[number] = pipe.recv_bytes()
        job, context = _Unpickler(pipe.recv_bytes(), held).load()
        answer = client.answer(job, context)
        del job, context
        pipe.send_bytes(pickle.dumps(answer, protocol=5))
        del answer
