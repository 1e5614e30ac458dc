"""Entry point of the vectorised engine: an ``Executor`` that trains a group of sites in one batched computation."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fl import disclosure, seeding
from fl.arrays import F32, Layout, VectorArrays
from fl.data import data_warnings
from fl.errors import FLError
from fl.protocol.port import Reply
from fl.tasks.base import Task
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime.device import choose
from fl.tasks.runtime.memory import is_out_of_memory
from fl.tasks.runtime.meter import peak_memory_bytes
from fl.tasks.trainer.loop import LoopReport, class_weights
from fl.tasks.user_code.seeds import global_states
from fl.worker.compute import training_config_for
from simulations.engine.flower.seeding import preserve_global_state
from simulations.engine.memory import HeapTrimmer, retain_freed_memory
from simulations.engine.vectorised import lanes
from simulations.engine.vectorised.functional import Functional
from simulations.engine.vectorised.lanes import ExampleCache, Lanes
from simulations.engine.vectorised.means import Means
from simulations.engine.vectorised.optimisers import Optimiser, is_plain
from simulations.engine.vectorised.parameters import Parameters
from simulations.engine.vectorised.program import Program, has_default, precision_of
from simulations.engine.vectorised.support import UnsupportedError
from simulations.engine.work import BLOCK, Executor, Model, SimulatedJob, groups

log = logging.getLogger(__name__)

COPIES_BYTES = 16 << 20
"""CPU memory budget for the parameters, gradients and optimiser state of all copies, whatever the cohort size."""

GPU_SHARE = 0.25
"""The corresponding budget on a GPU, as a fraction of its free memory."""

EXAMPLES_BYTES = 256 << 20
"""CPU memory budget for cached examples."""

TRIM_BYTES = 128 << 20
"""The heap is trimmed after this many bytes of updates. Updates reuse their buffers, but other allocations fragment
the heap."""

TOLERANCE = 1e-4
"""Maximum distance from the sequential update, relative to its L2 norm. Only the summation order differs."""

VECTORS, VECTORS_NATIVE = 5, 3
"""Model-sized vectors per copy: values, gradients, two optimiser states and the update. Native kernels need fewer,
because they allocate all but the update once per thread."""


class Vectorised:
    """Trains a group of sites in one batched computation.

    Updates differ from sequential ones only in the order of float32 sums, by less than ``TOLERANCE`` of their L2 norm.
    The exception is unstable training, which amplifies rounding errors, as it also does between two machines. Sites
    whose data cannot be read or that keep state, and phases other than training, fall back to the sequential executor.

    Args:
        task: The learning task.
        training: Local training hyperparameters.
        trained_by: The program that computes the gradients.
        sequential: The sequential executor.
        width: Maximum number of sites per group.
        examples: The cache of another executor of the task, if its program stores images in the same way.

    Attributes:
        width: Maximum number of sites per group; halved whenever memory runs out.
        program: The program that computes the gradients.
        threads: Number of threads for native kernels. It does not affect the result.
        examples: The sites' training sets.
        problem: The reason why some sites fell back to sequential training, if any did.
        is_on_trial: Whether the caller reports ``problem``, so that it is not logged here.
        skipped_task_code: Whether the latest group of sites was trained without calling any of the task's code.
    """

    def __init__(
        self,
        task: Task,
        training: TrainingConfig,
        trained_by: Program,
        sequential: Executor,
        *,
        width: int,
        examples: ExampleCache | None = None,
    ) -> None:
        self._task, self._training, self._sequential = task, training, sequential
        self._device = choose(training.device)
        self.program, self.width = trained_by, width
        self._precision = precision_of(training)
        self.examples = examples or ExampleCache(
            task,
            self._device,
            is_channels_last=trained_by.is_channels_last,
            limit_bytes=EXAMPLES_BYTES if self._device.type == "cpu" else _gpu_bytes(self._device),
        )
        self._buffers: dict[int, Parameters] = {}
        self._trimmer = HeapTrimmer(TRIM_BYTES)
        self._thread_pool: ThreadPoolExecutor | None = None
        self.threads = 1
        if self._device.type == "cpu":
            retain_freed_memory()
        self.problem: str | None = None
        self._runs_user_code = isinstance(trained_by, Functional) or not has_default(task, "metrics")
        self._is_abandoned = self.is_on_trial = self.skipped_task_code = False

    @property
    def name(self) -> str:
        """The executor's description in the log."""
        return f"vectorised, {self.width} sites at once ({self.program.name})"

    @property
    def chunk(self) -> int:
        """See ``Executor``."""
        return BLOCK * self.width

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """See ``Executor``."""
        self.skipped_task_code = False
        if model is None or not jobs or jobs[0].request.phase != "train" or jobs[0].needs_worker or self._is_abandoned:
            yield from self._sequential.execute(jobs, model)
            return
        waiting = deque(groups(jobs, self.width))
        while waiting:
            job_batch, self.skipped_task_code = waiting.popleft(), False
            self._trimmer.record_freed(len(job_batch) * model.layout.size_bytes)
            try:
                with _threads(self._training.cpu_threads):
                    replies = self._train(job_batch, model)
            except Exception as err:
                if not self._is_out_of_memory(err):  # raised by the task; each site reports its own error sequentially
                    self._record_problem(err)
                    replies = _copied(self._sequential.execute(job_batch, model))
                elif self.width == 1:
                    replies = _copied(self._sequential.execute(job_batch, model))
                else:
                    self.width = max(1, self.width // 2)
                    self._buffers.clear()
                    log.warning("out of memory on the GPU; reducing the width to %d sites", self.width)
                    left = [job for group in (job_batch, *waiting) for job in group]
                    waiting = deque(groups(left, self.width))
                    continue
            yield from replies

    def close(self) -> None:
        """Release the cached buffers and examples, and stop the helper threads."""
        self.examples.clear()
        self.release_buffers()

    def release_buffers(self) -> None:
        """As ``close``, but keep the examples."""
        self._buffers.clear()
        if self._thread_pool:
            self._thread_pool.shutdown()
            self._thread_pool = None

    def _is_out_of_memory(self, err: Exception) -> bool:
        return isinstance(err, torch.OutOfMemoryError) or (self._device.type != "cpu" and is_out_of_memory(err))

    def _record_problem(self, err: Exception) -> None:
        """Record and log the first reason for training sites sequentially."""
        if self.problem is None:
            is_vmap = isinstance(err, RuntimeError) and str(err).startswith("vmap:")
            self.problem = disclosure.public(err) if isinstance(err, FLError) else disclosure.private(err)[:200]
            level = (
                logging.DEBUG
                if self.is_on_trial and (is_vmap or isinstance(err, UnsupportedError))
                else logging.WARNING
            )
            log.log(level, "cannot vectorise (%s); training the sites sequentially", disclosure.private(err))

    def _train(self, jobs: Sequence[SimulatedJob], model: Model) -> list[Reply]:
        """Train a group of sites, and return their replies."""
        if self._is_abandoned:
            return _copied(self._sequential.execute(jobs, model))
        is_cached = all(job.site in self.examples for job in jobs)
        with contextlib.nullcontext() if is_cached else preserve_global_state():
            found = [self._examples(job) for job in jobs]
        first = next((job_examples for job_examples in found if job_examples is not None), None)
        together = [
            (job, job_examples)
            for job, job_examples in zip(jobs, found, strict=True)
            if job_examples is not None and first and job_examples.kind == first.kind
        ]
        replies: dict[str, Reply] = {}
        if together and first:
            with data_warnings.collect() as warnings:
                replies = self._train_batched(
                    [job for job, _ in together], [job_examples for _, job_examples in together], model
                )
            if warnings:  # only separate calls show which sites they apply to
                replies = {}
        rest = [job for job in jobs if job.site.id not in replies]
        if rest:
            replies |= {reply.site: reply for reply in _copied(self._sequential.execute(rest, model))}
        self.skipped_task_code = is_cached and not rest and not self._runs_user_code
        return [replies[job.site.id] for job in jobs]

    def _examples(self, job: SimulatedJob) -> lanes.Examples | None:
        """Return a site's examples, or ``None`` if they cannot be loaded; the sequential fallback reports why."""
        try:
            return self.examples.get(job.site, job.request.seed, round_number=job.request.round)
        except torch.OutOfMemoryError:
            raise
        except UnsupportedError as err:
            self._record_problem(err)
            return None
        except Exception:
            return None

    def _train_batched(
        self, jobs: Sequence[SimulatedJob], examples: Sequence[lanes.Examples], model: Model
    ) -> dict[str, Reply]:
        started_s = time.perf_counter()
        request = jobs[0].request
        training = training_config_for(request, self._training)
        if (training.device, training.precision) != (self._training.device, self._training.precision):
            raise UnsupportedError("the strategy changes the device or the precision", public=True)
        seeds = [seeding.derive(request.seed, job.site.id) for job in jobs]
        network, done = self.program.network, None
        batched = Lanes(examples, seeds, training, self._device, network.draw if network else None)
        start_P = self._initial_parameters(model)
        if network:
            done = network.train(batched, start_P, training, self._on_threads)
        if not done:
            with self._without_side_effects() if self._runs_user_code else contextlib.nullcontext():
                done = self._train_with_torch(batched, seeds, torch.tensor(start_P, device=self._device), training)
        updates_KP, metrics_K = done
        # The trainer diagnoses an update of zeros. Testing one element first avoids a pass over all updates.
        unchanged = {lane for lane in np.flatnonzero(updates_KP[:, -1] == 0) if not updates_KP[lane].any()}
        updates_KP = _expand(updates_KP, self.program.layout, model.layout)
        wall_s = time.perf_counter() - started_s
        report = self._report(training, wall_s / len(jobs), batched.samples / wall_s)
        replies = {}
        for lane, (place, metrics) in enumerate(zip(batched.order, metrics_K, strict=True)):
            if lane in unchanged:
                continue
            replies[jobs[place].site.id] = Reply(
                site=jobs[place].site.id,
                request=jobs[place].request,
                num_examples=examples[place].number,
                metrics=metrics,
                arrays=VectorArrays(model.layout, updates_KP[lane]),
                report=report,
                warnings=examples[place].warnings,
                fingerprint=examples[place].fingerprint,
            )
        return replies

    @contextlib.contextmanager
    def _without_side_effects(self) -> Iterator[None]:
        """Reject steps in which user code, called once for all sites, draws random numbers or changes the model."""
        model = self.program.snapshot() if isinstance(self.program, Functional) else None
        with preserve_global_state():
            before = global_states()
            try:
                yield
            finally:
                changed = model and model.changed(thorough=True)
                self._is_abandoned = bool(changed)  # the program's model is no longer a fresh one
            drawn = [name for name, state in global_states().items() if state != before[name]]
        if changed:
            raise UnsupportedError(f"training changes {changed}, which each site needs its own copy of", public=True)
        if drawn:
            raise UnsupportedError(
                f"the model, loss or metrics draw from the global generator of {drawn[0]}", public=True
            )

    @torch.no_grad()
    def _train_with_torch(
        self, batched: Lanes, seeds: Sequence[int], start_P: Tensor, training: TrainingConfig
    ) -> tuple[F32, list[dict[str, float]]]:
        """Return each lane's update, ``(K, P)``, valid until the next call, and its metrics."""
        number = len(batched.order)
        parameters = self._buffers_for(number)
        parameters.fill(start_P)
        optimiser = Optimiser(parameters, training)
        parameters.rate = training.learning_rate
        parameters.descending = self.program.descends if is_plain(training) else frozenset()
        others = len(self.program.layout.entries) - len(parameters.descending)
        generators = [torch.Generator().manual_seed(seeds[i]) for i in batched.order] if self.program.draws else []
        means = Means(self._task, number, self._device, pooled=training.metrics or ())
        weights_C = class_weights(training, self._device)
        for batch, is_last_K in batched.batches():
            batch.class_weights = weights_C
            if generators:
                batch.generators = generators[: len(batch.counts)]
            outputs, losses_K = self.program.gradients(parameters, batch)
            if is_last_K is not None:
                means.add(batch, outputs, losses_K, is_last_K)
            if others:
                optimiser.step(len(batch.counts))
        return parameters.minus(start_P), means.per_lane()

    def _on_threads(self, work: Callable[[int, int], bool]) -> list[bool]:
        """Run ``work(0, n)`` in this thread, and ``work(1, n)`` to ``work(n - 1, n)`` in helper threads."""
        number = self.threads
        if number == 1:
            return [work(0, 1)]
        if self._thread_pool is None:
            self._thread_pool = ThreadPoolExecutor(number - 1)
        others = {first: self._thread_pool.submit(work, first, number) for first in range(1, number)}
        done = [work(0, number)]
        # On a busy machine a helper may not have started yet, and waiting for it takes longer than its share.
        return done + [work(first, number) if other.cancel() else other.result() for first, other in others.items()]

    def _buffers_for(self, number: int) -> Parameters:
        """Return parameter buffers for this many copies. Two sizes are cached, because group sizes differ by one."""
        if number not in self._buffers:
            if len(self._buffers) == 2:
                del self._buffers[next(iter(self._buffers))]
            self._buffers[number] = Parameters(self.program.layout, number, self._device)
        return self._buffers[number]

    def _initial_parameters(self, model: Model) -> F32:
        """The trained parameters of the global model, shape ``(P,)``."""
        arrays = model.arrays()
        self.program.load(arrays)
        layout_trained = self.program.layout
        vector_P: F32 = (
            model.vector_P
            if layout_trained.entries == model.layout.entries
            else np.concatenate([arrays[name].ravel() for name, _ in layout_trained.entries])
        )
        if layout_trained.size != len(vector_P):
            raise ValueError("the parameters do not match the model")
        return vector_P

    def _report(self, training: TrainingConfig, wall_s: float, samples_per_s: float) -> dict[str, Any]:
        report = LoopReport(
            device=self._device.type,
            precision=self._precision,
            micro_batch_size=training.batch_size,
            out_of_memory=0,
            peak_memory_bytes=peak_memory_bytes(self._device),
            samples_per_s=round(samples_per_s, 3),
            wall_s=round(wall_s, 6),
            energy_j=None,
            cpu_s=None,
        )
        return {name: getattr(report, name) for name in LoopReport.__slots__}


def _expand(updates_KP: F32, trained: Layout, whole: Layout) -> F32:
    """Expand updates of the trainable parameters to the whole model, with zeros for the rest."""
    if trained == whole:
        return updates_KP
    moved = dict(_columns(updates_KP, trained))
    everything_KP = np.zeros((len(updates_KP), whole.size), np.float32)
    for name, part_KN in _columns(everything_KP, whole):
        if name in moved:
            part_KN[:] = moved[name]
    return everything_KP


def _columns(vectors_KP: F32, layout: Layout) -> Iterator[tuple[str, F32]]:
    """Views of each parameter in several vectors."""
    at = 0
    for name, shape in layout.entries:
        yield name, vectors_KP[:, at : (at := at + math.prod(shape))]


def _copied(replies: Iterable[Reply]) -> list[Reply]:
    """Copy the replies' arrays, so that they stay valid after the next reply."""
    return [
        dataclasses.replace(reply, arrays=reply.arrays and {name: array.copy() for name, array in reply.arrays.items()})
        for reply in replies
    ]


def width_for(layout_bytes: int, device: torch.device, vectors: int = VECTORS) -> int:
    """Return how many model copies fit in the memory budget, with ``vectors`` model-sized vectors each."""
    budget = COPIES_BYTES if device.type == "cpu" else _gpu_bytes(device)
    return max(1, budget // (vectors * max(1, layout_bytes)))


def _gpu_bytes(device: torch.device) -> int:
    if device.type == "cuda":
        return int(GPU_SHARE * torch.cuda.mem_get_info()[0])
    return 1 << 30


@contextlib.contextmanager
def _threads(number: int) -> Iterator[None]:
    previous = torch.get_num_threads()
    if previous != number:
        torch.set_num_threads(number)
    try:
        yield
    finally:
        if previous != number:
            torch.set_num_threads(previous)
