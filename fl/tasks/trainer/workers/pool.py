"""Loads the epochs of one training or evaluation in workers, and in the training process once a worker has failed."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from fl import seeding
from fl.data import data_warnings
from fl.system.current_task import task_process
from fl.system.machine import cgroup, forks, portable
from fl.system.machine.cgroup import MIB
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders
from fl.tasks.data.loading.worker_settings import WorkerSettings
from fl.tasks.trainer import prefetch, rank_processes
from fl.tasks.trainer.workers import transport
from fl.tasks.trainer.workers.hazards import Obstacle, WorkerError
from fl.tasks.trainer.workers.process import WorkerProcess
from fl.tasks.trainer.workers.reader import BatchReply, BatchRequest, Reader, WorkerReader, cache_of
from fl.tasks.user_code import seeds

if TYPE_CHECKING:
    import torch
    from torch import Tensor

MIN_AUTOMATIC_EXAMPLES = 256
"""A built-in dataset gets workers for an epoch that decodes at least this many examples, because forks take time."""

MAX_AUTOMATIC_WORKERS = 8

WORKER_BYTES = 32 * MIB
"""An estimate of the pages that a worker does not share with the training process, apart from its batches."""

MEMORY_SHARE = 0.5
"""The workers' share of the free memory. Gradients, activations and the optimiser's state are not allocated yet."""


@contextlib.contextmanager
def opened(
    data: Any, device: torch.device, *, pin_memory: bool = True, protects_records: bool = False
) -> Iterator[Pool | None]:
    """Yield the workers of a dataset, or ``None`` if it has none. They have ended when the block ends.

    Args:
        data: A result of ``loaders.adapt``. The seeds of its batches derive from the last seed of torch's generator.
        device: Where the batches will be used.
        pin_memory: Whether batches for a CUDA device are loaded into pinned memory.
        protects_records: Hide from the dataset that it is in a worker, and skip ``worker_init_fn``. One record can
            cause a fallback, which must not change the values of the others.
    """
    from torch.utils.data import TensorDataset

    batched = loaders.batched(data)
    is_cuda = device.type == "cuda"
    is_automatic = is_cuda and not (batched.workers or batched.collate) and cache_of(batched.dataset) is not None
    settings = WorkerSettings(num_workers=_automatic_workers()) if is_automatic else batched.workers
    is_sliced = type(batched.dataset) is TensorDataset and not batched.collate  # which is faster than any worker
    if is_sliced or not (settings and settings.num_workers):
        yield None
        return
    pool = Pool(
        Reader(batched.dataset, batched.collate),
        settings,
        is_automatic=is_automatic,
        pin_memory=pin_memory and is_cuda,
        protects_records=protects_records,
    )
    try:
        yield pool
    finally:
        pool.stop()


@dataclasses.dataclass
class _LazyExamples:
    """The examples of a worker's batch, which only micro-batches need."""

    length: int
    load: Callable[[], list[Any]]

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, part: slice) -> list[Any]:
        return self.load()[part]


class Pool:
    """The workers of one dataset; see ``opened``."""

    def __init__(
        self, reader: Reader, settings: WorkerSettings, *, is_automatic: bool, pin_memory: bool, protects_records: bool
    ) -> None:
        self._reader = reader
        self._settings = settings
        self._is_automatic = is_automatic
        self._pin_memory = pin_memory
        self._protects_records = protects_records
        self._cache = cache_of(reader.dataset)
        self._seed = seeds.torch_seed()
        self._num_epochs = 0
        self._size = 0
        self._workers: list[WorkerProcess] = []
        self._has_failed = False
        self._needs_examples = False

    def is_useful(self, index_batches: Sequence[Tensor]) -> bool:
        """Whether to load an epoch through this pool. A built-in dataset gives the same batches either way."""
        if not self._is_automatic:
            return bool(index_batches)
        num_uncached = len(self._reader.dataset) - len(self._cache or ())
        return not self._has_failed and min(num_uncached, sum(map(len, index_batches))) >= MIN_AUTOMATIC_EXAMPLES

    def epoch(self, index_batches: Sequence[Tensor]) -> Generator[tuple[Any, Any]]:
        """Yield each batch once, in order."""
        from torch.utils.data import DataLoader

        iter(DataLoader(self._reader.dataset))  # draws one seed from the global generator, as any other epoch does
        self._num_epochs += 1
        requests = [
            BatchRequest(indices.tolist(), seeding.derive(self._seed, "batch", self._num_epochs, number))
            for number, indices in enumerate(index_batches)
        ]
        done = 0
        obstacle = None
        try:
            for batch in () if self._has_failed else self._from_workers(requests):
                done += 1
                yield batch
        except WorkerError as err:
            self._has_failed = True
            obstacle = err.obstacle
            if err.detail:
                data_warnings.log_once(f"a loader worker failed: {err.detail}")
        finally:
            if done < len(requests) or not self._settings.persistent_workers:
                self.stop()
        for request in requests[done:]:
            batch = self._reader.load_here(request)  # an error in the data is raised here, as without workers
            if obstacle:
                self._note(f"examples are loaded in the training process, because {obstacle.value}")
                obstacle = None
            yield batches.map_only_tensors(batch, prefetch.pinned) if self._pin_memory else batch

    def stop(self) -> None:
        """End all workers."""
        for worker in self._workers:
            worker.kill()
        while self._workers:
            self._workers.pop().close()

    def _from_workers(self, requests: Sequence[BatchRequest]) -> Iterator[tuple[Any, Any]]:
        if not self._workers:
            self._size = self._size or self._allowed_size(requests)
            self._start(self._size)
        assigned = list(zip(itertools.cycle(self._workers), requests, strict=False))
        submissions = (
            worker.submit(dataclasses.replace(request, with_examples=self._needs_examples))
            for worker, request in assigned
        )
        pending = deque(itertools.islice(submissions, self._size * max(1, self._settings.prefetch_factor)))
        for worker, request in assigned:
            reply = worker.result(pending.popleft(), self._settings.timeout)
            pending.extend(itertools.islice(submissions, 1))
            yield self._accept(request, reply)

    def _start(self, size: int) -> None:
        if not portable.can_fork_workers():
            raise WorkerError(Obstacle.NO_FORK)
        if forks.obstacle() == forks.DEADLOCKED:  # threads alone are no reason: most datasets do not need them
            raise WorkerError(Obstacle.THREADS)
        for number in range(size):
            seed = seeding.derive(self._seed, "worker", self._num_epochs, number)
            info = {"id": number, "num_workers": size, "seed": seed, "dataset": self._reader.dataset}
            create_reader = functools.partial(
                WorkerReader, self._reader, self._settings.worker_init_fn, {} if self._protects_records else info
            )
            try:
                self._workers.append(WorkerProcess(pin_memory=self._pin_memory))
                self._workers[-1].start(create_reader)
            except OSError as err:
                raise WorkerError(Obstacle.NO_FORK, str(err)) from None

    def _allowed_size(self, requests: Sequence[BatchRequest]) -> int:
        wanted = min(self._settings.num_workers, len(requests))
        size = _workers_within_cpus(wanted)
        limit = "CPU"
        room_bytes = _free_bytes()
        if room_bytes is not None:
            fitting = _workers_within_memory(room_bytes, 0, 0)
            if fitting:
                fitting = _workers_within_memory(
                    room_bytes, self._batch_bytes(requests), self._settings.prefetch_factor
                )
            if not fitting:
                raise WorkerError(Obstacle.MEMORY)
            if fitting < size:
                size = fitting
                limit = "memory"
        if size < wanted:
            self._note(f"the site's {limit} limit reduces the number of loader workers", f" from {wanted} to {size}")
        return size

    def _batch_bytes(self, requests: Sequence[BatchRequest]) -> int:
        """Estimate the size of a batch from one example. A worker loads it, so that the dataset stays unchanged."""
        self._start(1)
        worker = self._workers[0]
        try:
            future = worker.submit(dataclasses.replace(requests[0], rows=requests[0].rows[:1]))
            example = worker.result(future, self._settings.timeout).batch
        except WorkerError as err:
            if err.obstacle in (Obstacle.STUCK, Obstacle.THREADS):
                raise
            return 0  # a collate function may need several examples, and any other failure will recur
        finally:
            self.stop()
        return sum(map(len, transport.encode(example))) * max(len(request.rows) for request in requests)

    def _accept(self, request: BatchRequest, reply: BatchReply) -> tuple[Any, Any]:
        for warning in reply.warnings:
            data_warnings.warn(warning.message, public=warning.public)
        if self._cache is not None:
            for index, values in reply.decoded.items():
                self._cache.offer(index, values)
        if not self._reader.collate:
            return reply.batch

        @functools.cache
        def load_examples() -> Any:
            self._needs_examples = True  # later batches will be divided too
            return self._reader.load_here(request).examples

        batch: Any = batches.Collated(reply.batch)
        batch.collate = self._reader.collate
        batch.examples = _LazyExamples(len(request.rows), load_examples) if reply.examples is None else reply.examples
        collated: tuple[Any, Any] = batch
        return collated

    def _note(self, public: str, local_detail: str = "") -> None:
        if self._protects_records or self._is_automatic:  # it may depend on a record; or nobody has asked for workers
            data_warnings.log_once(public + local_detail)
        else:
            advice = "; this affects only the speed" if local_detail else "; correct that, or set num_workers=0"
            data_warnings.warn(public + local_detail + advice, public=public + advice)


def _workers_within_cpus(wanted: int) -> int:
    """Return one worker for each allowed CPU at most. The number of cores is no limit, because workers may wait."""
    limits = filter(None, [task_process.current().cpus, cgroup.cpu_limit()])
    return min([wanted, *(max(1, cpus // _num_ranks()) for cpus in limits)])


def _automatic_workers() -> int:
    """Return the number of workers for a built-in dataset. One CPU is left to the thread that drives the GPU."""
    cpus = _workers_within_cpus(max(1, portable.cpu_count() // _num_ranks()))
    return min(MAX_AUTOMATIC_WORKERS, cpus - 1)


def _free_bytes() -> int | None:
    """Return the memory that this rank may still allocate; ``None`` without a limit."""
    amounts = []
    if memory_mib := task_process.current().memory_mib:
        usage = cgroup.read_counters(portable.process_directory() / "smaps_rollup")
        used_bytes = usage.get("Pss", 0) - usage.get("Pss_File", 0)
        amounts.append(memory_mib * MIB // _num_ranks() - used_bytes)
    if container := cgroup.memory_limit():
        amounts.append((container.free_bytes() - container.margin_bytes) // _num_ranks())
    return min(amounts, default=None)


def _workers_within_memory(room_bytes: int, batch_bytes: int, prefetch_factor: int) -> int:
    """Return how many workers fit. Each holds its examples and their batch, besides the batches that it has sent."""
    worker_bytes = WORKER_BYTES + (2 + prefetch_factor) * batch_bytes
    return max(0, int(room_bytes * MEMORY_SHARE) // worker_bytes)


def _num_ranks() -> int:
    """Return the number of ranks, which share the limits of the site's owner and of the container equally."""
    ranks = rank_processes.current()
    return ranks.size if ranks else 1
