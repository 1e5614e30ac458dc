"""The ``pool`` executor: forked workers train sites in parallel. ``ExecutorFactory`` creates it.

Workers are forks, so they share the loaded data and task without copying. The global model and the updates pass through
shared memory slots, and everything else passes through a pipe. Job groups go to whichever worker is free, and
replies are returned in job order. A crashed worker is replaced and its jobs are repeated. A site's reply depends only
on its job, so the result is the same for any number of workers. If the workers deadlock, or one cannot be forked
safely, this process computes the remaining jobs.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
import mmap
import queue
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from fl.arrays import F32, Layout, VectorArrays, vector_of
from fl.protocol.port import Failure, Reply
from fl.system.machine import forks
from fl.updates.half_precision import HalfArrays
from simulations.engine import cuda
from simulations.engine.process import ForkServer, WorkerProcess
from simulations.engine.work import BLOCK, Executor, Model, SimulatedJob, groups
from simulations.engine.worker_pool import Crash, ServedProcess, Worker, WorkerPool

log = logging.getLogger(__name__)

SLOTS_BYTES = 16 << 20
"""Shared memory per worker for updates that have not been consumed yet. A worker always has at least two slots."""

MAX_SLOTS = 64

ATTEMPTS = 3
"""Worker crashes on one job group after which its sites are reported as lost."""

MAX_PENDING_GROUPS = 2
"""Maximum number of groups assigned to a worker: the current one and the next."""


class _NoWorkersError(Exception):
    """Forks cannot compute the jobs; the message says why."""


@dataclasses.dataclass(slots=True, eq=False)
class _Group:
    """Jobs that are sent to one worker together.

    Attributes:
        jobs: The jobs.
        layout: The layout of their model, if it is not the pool's.
        received: Number of replies received.
        taken: Number of replies passed to the caller.
        crashes: Number of workers that crashed on this group.
        worker: The assigned worker.
        is_wanted: Whether the caller still waits for the replies.
    """

    jobs: Sequence[SimulatedJob]
    layout: Layout | None = None
    received: int = 0
    taken: int = 0
    crashes: int = 0
    worker: _Worker | None = None
    is_wanted: bool = True


class Pool:
    """An ``Executor`` that distributes jobs over forked workers.

    Args:
        inner: Creates a worker's executor. Called once in each worker.
        workers: Number of workers.
        layout: The layout of the model in training requests. Other requests may omit a strategy's variables.
        sequential: Runs requests other than training, personalisation and evaluation.
        group: Maximum number of jobs per group.
        name: The inner executor's name, for the log.
        on_cuda: Whether to assign the workers to GPUs.
    """

    def __init__(
        self,
        inner: Callable[[], Executor],
        workers: int,
        layout: Layout,
        sequential: Executor,
        *,
        group: int = 1,
        name: str = "sequential",
        on_cuda: bool = False,
    ) -> None:
        self.name = f"{workers} workers ({name})"
        self.chunk = -(-workers * 4 // BLOCK) * BLOCK * group
        self._inner, self._sequential, self._group, self._layout = inner, sequential, group, layout
        size_bytes = max(1, layout.size_bytes)
        slots = min(MAX_SLOTS, max(2, SLOTS_BYTES // size_bytes))
        self._slots = [[mmap.mmap(-1, size_bytes) for _ in range(slots)] for _ in range(workers)]
        self._model = mmap.mmap(-1, size_bytes)
        self._on_cuda = on_cuda
        self._is_sequential = name == "sequential"
        self._substitute: Executor | None = None
        # This process may use CUDA itself before a worker has to be replaced, and could not be forked then.
        self._fork_server = ForkServer(self._serve) if cuda.has_gpus() else None
        self._workers = WorkerPool(self._start_worker)
        for number in range(workers):
            self._workers.ensure(number)

    @property
    def pids(self) -> list[int]:
        """The workers' process IDs."""
        return [worker.pid for worker in self._workers]

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """See ``Executor``. Closing the iterator early discards the pending jobs."""
        if model is None or not jobs or not is_portable(jobs[0]):
            yield from self._sequential.execute(jobs, model)
            return
        done = 0
        if self._substitute is None:
            try:
                with contextlib.closing(self._in_workers(jobs, model)) as replies:
                    for reply in replies:
                        done += 1
                        yield reply
                return
            except _NoWorkersError as err:
                log.warning("engine: one process from round %d, because %s", jobs[0].request.round, err)
                self.close()
                self._substitute = self._sequential if self._is_sequential else self._inner()
        for group in groups(jobs, self._group):  # the same groups, because they affect the last digits
            if done < len(group):
                yield from itertools.islice(self._substitute.execute(group, model), done, None)
            done = max(0, done - len(group))

    def _in_workers(self, jobs: Sequence[SimulatedJob], model: Model) -> Generator[Reply]:
        _vector(self._model, model.layout)[:] = model.vector_P
        layout = None if model.layout == self._layout else model.layout
        job_groups = [_Group(job_batch, layout) for job_batch in groups(jobs, self._group)]
        waiting = deque(job_groups)
        try:
            for group in job_groups:
                while group.taken < len(group.jobs):
                    reply = self._next(group, waiting)
                    group.taken += 1
                    yield reply
        finally:
            for group in job_groups:
                group.is_wanted = False
            for worker in self._workers:
                worker.drop_unwanted()

    def close(self) -> None:
        """Stop the workers."""
        self._workers.close()
        self._slots.clear()
        if self._fork_server:
            self._fork_server.close()
        if self._substitute:
            self._substitute.close()

    def _start_worker(self, number: int) -> _Worker:
        process = (
            ServedProcess(*self._fork_server.fork()) if self._fork_server else WorkerProcess(self._serve, daemon=True)
        )
        return _Worker(number, process, self._layout, self._slots[number])

    def _serve(self, pipe: Connection) -> None:
        """Run in a worker, whose first message is its number."""
        number = pipe.recv()
        logging.getLogger().handlers = [_PipeHandler(pipe)]
        if self._on_cuda:
            cuda.select_gpu(number)
        _work(pipe, self._inner(), self._model, self._layout, self._slots[number])

    def _next(self, group: _Group, waiting: deque[_Group]) -> Reply:
        """Return a group's next reply, assigning waiting groups to free workers in the meantime."""
        while True:
            for load in range(MAX_PENDING_GROUPS):
                for worker in self._workers:
                    if waiting and len(worker.pending) == load:
                        worker.begin(waiting.popleft())
            if group.crashes == ATTEMPTS:
                job = group.jobs[group.taken]
                reason = f"its worker died {ATTEMPTS} times, possibly because it ran out of memory"
                return Reply(site=job.site.id, request=job.request, failure=Failure(code="site_lost", reason=reason))
            if group.worker and (reply := group.worker.pop_reply(group)):
                return reply
            for worker, message in self._receive():
                if isinstance(message, Crash):
                    self._replace(worker, message)
                else:
                    worker.handle(*message)

    def _receive(self) -> list[tuple[_Worker, Any]]:
        """Wait for a message of any busy worker."""
        busy = [worker for worker in self._workers if worker.pending]
        watch = forks.DeadlockWatch()
        while not (messages := list(self._workers.receive(busy, forks.POLL_S))):
            if watch.poll([worker.pid for worker in busy]):
                forks.record_deadlock()
                raise _NoWorkersError(forks.DEADLOCKED)
        return messages

    def _replace(self, worker: _Worker, crash: Crash) -> None:
        """Replace a crashed worker, and repeat its unfinished groups that are still needed.

        The order is preserved, because a worker whose slots are full of later replies would deadlock.
        """
        log.warning("simulation worker %d died (%s); repeating its jobs", worker.number, crash.status)
        if not self._fork_server and (obstacle := forks.obstacle()):
            raise _NoWorkersError(obstacle)
        unfinished = worker.unfinished()
        successor = self._workers.ensure(worker.number)
        for index, group in enumerate(unfinished):
            group.jobs, group.received, group.taken = group.jobs[group.taken :], 0, 0
            group.crashes += index == 0
            if group.crashes < ATTEMPTS:
                successor.begin(group)


def is_portable(job: SimulatedJob) -> bool:
    """Whether a worker can compute a job. A stage of secure aggregation needs a copy of the site's session."""
    if job.request.phase == "secagg":
        return job.secure is not None
    return job.request.phase in ("train", "evaluate") or job.state is not None  # the latter personalises a model


class _Worker:
    """The parent's handle on a worker: its process, its pipe and the shared memory slots for its updates."""

    def __init__(self, number: int, process: Worker, layout: Layout, slots: Sequence[mmap.mmap]) -> None:
        self.number, self._layout, self._update_slots = number, layout, slots
        self.pid, self.pipe, self._process = process.pid, process.pipe, process
        self.pending: deque[_Group] = deque()
        self._received: deque[tuple[_Group, Reply, int | None]] = deque()
        self._slot_in_use: int | None = None
        self._freed: list[int] = []
        self._send(number)

    def stop(self, grace_s: float | None = 0) -> str:
        """See ``Worker``."""
        return self._process.stop(grace_s)

    def begin(self, group: _Group) -> None:
        """Assign a group to this worker."""
        group.worker = self
        self.pending.append(group)
        self._send(_Group(list(group.jobs), group.layout))

    def pop_reply(self, group: _Group) -> Reply | None:
        """Return a group's next reply, if received. This invalidates the arrays of the previous reply."""
        if not self._received or self._received[0][0] is not group:
            return None
        self._free(self._slot_in_use)
        _, reply, self._slot_in_use = self._received.popleft()
        if self._slot_in_use is None:
            return reply
        arrays = VectorArrays(self._layout, _vector(self._update_slots[self._slot_in_use], self._layout))
        return dataclasses.replace(reply, arrays=arrays)

    def handle(self, kind: str, *content: Any) -> None:
        """Process one message, either a log record or replies."""
        if kind == "log":
            name, level, text = content
            logging.getLogger(name).log(level, "%s", text)
            return
        (replies,) = content
        group = self.pending[0]
        group.received += len(replies)
        if group.received == len(group.jobs):
            self.pending.popleft()
        self._received.extend((group, reply, slot) for reply, slot in replies)
        self.drop_unwanted()

    def drop_unwanted(self) -> None:
        """Discard replies that are no longer needed."""
        while self._received and not self._received[0][0].is_wanted:
            _, _, slot = self._received.popleft()
            self._free(slot)

    def unfinished(self) -> list[_Group]:
        """Return the unfinished groups that are still needed, in order, and discard their partial replies.

        The updates of finished groups are copied, because the worker's successor reuses its slots.
        """

        def copied(reply: Reply, slot: int | None) -> Reply:
            if slot is None:
                return reply
            update_P = _vector(self._update_slots[slot], self._layout).copy()
            return dataclasses.replace(reply, arrays=VectorArrays(self._layout, update_P))

        self._received = deque(
            (group, copied(reply, slot), None) for group, reply, slot in self._received if group not in self.pending
        )
        return [group for group in self.pending if group.is_wanted]

    def _free(self, slot: int | None) -> None:
        """Release slots in batches. The worker cannot starve, because fewer than half of them are held back."""
        if slot is not None:
            self._freed.append(slot)
        if 2 * len(self._freed) >= len(self._update_slots):
            self._send(tuple(self._freed))
            self._freed.clear()

    def _send(self, message: int | _Group | tuple[int, ...]) -> None:
        with contextlib.suppress(OSError):  # the worker has died, which the pool detects
            self.pipe.send(message)


def _work(pipe: Connection, executor: Executor, model: mmap.mmap, layout: Layout, slots: Sequence[mmap.mmap]) -> None:
    """The worker's main loop. The pipe delivers job groups and the indices of released slots."""
    todo: deque[_Group] = deque()
    free = deque(range(len(slots)))
    messages = _receive_in_background(pipe)

    def listen() -> None:
        message = messages.get()
        if isinstance(message, Exception):
            raise message
        if isinstance(message, tuple):
            free.extend(message)
        else:
            todo.append(message)

    while True:
        while not todo:
            listen()
        replies_ready: list[tuple[Reply, int | None]] = []
        group = todo.popleft()
        model_layout = group.layout or layout
        for reply in executor.execute(group.jobs, Model(model_layout, _vector(model, model_layout))):
            if reply.arrays is None or isinstance(reply.arrays, HalfArrays) or Layout.of(reply.arrays) != layout:
                replies_ready.append((reply, None))
                continue
            if not free and replies_ready:
                pipe.send(("replies", replies_ready))
                replies_ready = []
            while not free:
                listen()
            slot = free.popleft()
            vector_of(reply.arrays, out=_vector(slots[slot], layout))
            replies_ready.append((dataclasses.replace(reply, arrays=None), slot))
        pipe.send(("replies", replies_ready))


def _receive_in_background(pipe: Connection) -> queue.SimpleQueue[_Group | tuple[int, ...] | Exception]:
    """Read a pipe in a thread. Otherwise a large job and a large reply in transit would block each other."""
    messages: queue.SimpleQueue[_Group | tuple[int, ...] | Exception] = queue.SimpleQueue()

    def receive() -> None:
        try:
            while True:
                messages.put(pipe.recv())
        except Exception as err:  # raised again by the main loop
            messages.put(err)

    threading.Thread(target=receive, daemon=True).start()
    return messages


class _PipeHandler(logging.Handler):
    """Forwards a worker's log records to the parent."""

    def __init__(self, pipe: Connection) -> None:
        super().__init__()
        self._pipe = pipe

    def emit(self, record: logging.LogRecord) -> None:
        """Send a formatted record, including its traceback."""
        with contextlib.suppress(OSError):
            self._pipe.send(("log", record.name, record.levelno, self.format(record)))


def _vector(memory: mmap.mmap, layout: Layout) -> F32:
    return np.frombuffer(memory, np.float32, layout.size)
