"""Create the executors (sequential, pool or vectorised) for a run on demand. ``choose`` times them and picks one."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from fl.arrays import Layout
from fl.errors import TaskError
from fl.system.gpu import cuda_probe
from fl.system.machine.portable import cpu_count
from fl.tasks.base import Task
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime.device import choose, suppress_unused_gpus_warning
from simulations.engine import isolation
from simulations.engine.guard import Fallback, Watched
from simulations.engine.memory import trim_heap
from simulations.engine.pool import Pool
from simulations.engine.work import Executor
from simulations.world.attacks import PoisonedTask
from simulations.world.pooled import PooledTask

if TYPE_CHECKING:
    import torch

    from fl.tasks.user_code.snapshots.walk import Snapshot
    from simulations.engine.vectorised.executor import Vectorised
    from simulations.engine.vectorised.lanes import ExampleCache
    from simulations.engine.vectorised.program import Program

MAX_WIDTH = 64
"""Maximum number of sites per batched computation on a CPU; more do not improve utilisation."""

MAX_WIDTH_GPU = 256

MAX_WIDTH_CONVOLUTION = 8
"""The same limit for convolutional models, which are computed per site: small enough to fit in the CPU cache."""

TRIAL_COPIES_BYTES, RETAINED_COPIES_BYTES = 64 << 20, 4 << 20
"""Memory for copies of a task's arrays, to undo changes: during the trial, and for the rest of the run."""


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """An execution plan for training sites.

    Attributes:
        is_vectorised: Whether several sites are trained in one batched computation.
        workers: Number of processes. With 1, sites are trained in this process.
        width: Number of sites per batched computation.
        is_compiled: Whether that computation is compiled.
    """

    is_vectorised: bool = False
    workers: int = 1
    width: int = 1
    is_compiled: bool = False

    @property
    def mode(self) -> str:
        """The corresponding value of ``engine.mode``."""
        if self.is_vectorised:
            return "vectorised"
        return "pool" if self.workers > 1 else "sequential"


class ExecutorFactory:
    """Creates and caches the executors that can train a run's sites.

    Args:
        task: The learning task.
        training: Local training hyperparameters.
        sequential: The sequential executor.
        layout: The model's parameter layout.

    Attributes:
        threads: Number of threads for native kernels when there is a single process.
    """

    def __init__(self, task: Task, training: TrainingConfig, sequential: Executor, layout: Layout) -> None:
        self.task, self.training, self._layout = task, training, layout
        self.sequential, self.threads = sequential, 1
        self._vectorised: dict[tuple[int, bool], Vectorised] = {}
        self._programs: dict[bool, Program] = {}
        self._examples: dict[bool, ExampleCache] = {}
        suppress_unused_gpus_warning()  # the simulator starts a worker for each GPU if that is faster

    def executor(self, plan: Plan) -> Executor:
        """Return the executor for a plan. Compiled code is reused between calls.

        Raises:
            TaskError: If the task cannot be vectorised, with the reason.
        """
        if plan == Plan():
            return self.sequential
        state = self.snapshot(copies_bytes=RETAINED_COPIES_BYTES if plan.workers == 1 else 0)

        def make() -> Executor:
            if plan.workers > 1:
                self.threads = 1  # the other workers use the remaining cores
            inner = self.vectorised(plan.width, plan.is_compiled) if plan.is_vectorised else self.sequential
            return Watched(inner, state, plan.width, restores=plan.workers == 1) if state.has_user_code else inner

        if plan.workers == 1:
            return Fallback(make(), self.sequential) if state.has_user_code else make()
        name = "sequential"
        if plan.is_vectorised:
            is_cpu = self.device.type == "cpu"
            name = self.vectorised(plan.width, plan.is_compiled).name if is_cpu else f"{plan.width} sites at once"
        on_cuda = self.device.type == "cuda"
        pool = Pool(make, plan.workers, self._layout, self.sequential, group=plan.width, name=name, on_cuda=on_cuda)
        return Fallback(pool, self.sequential, state) if state.has_user_code else pool

    def snapshot(self, *, copies_bytes: int = TRIAL_COPIES_BYTES) -> Snapshot:
        """The task's Python-side state, with torch's global hooks and the values that sites have of their own."""
        from fl.tasks.user_code.snapshots.walk import Snapshot
        from simulations.engine.vectorised.support import global_hooks

        task = self.task.inner if isinstance(self.task, PoisonedTask | PooledTask) else self.task
        others: dict[str, object] = dict(global_hooks())
        if variables := isolation.site_variables():
            others["the sites' variables"] = variables.part()
        return Snapshot(task, "task", copies_bytes=copies_bytes, others=others)

    def vectorised(self, width: int, is_compiled: bool) -> Vectorised:
        """Return the vectorised executor for this process.

        Raises:
            TaskError: If the task cannot be vectorised, with the reason.
        """
        from simulations.engine.vectorised.executor import Vectorised
        from simulations.engine.vectorised.program import program_for
        from simulations.engine.vectorised.support import PER_SITE_CALLS

        executor = self._vectorised.get((width, is_compiled))
        if executor is None:
            program = self._programs.get(is_compiled)
            if program is None:
                program, why = program_for(self.task, self.training, self.device)
                if program is None:
                    raise TaskError(why)
                if names := self.snapshot(copies_bytes=0).names & PER_SITE_CALLS:
                    raise TaskError(f"the task's code calls {min(names)}")
                if is_compiled and program.can_compile:
                    program.compile()
                self._programs[is_compiled] = program
            shared = self._examples.get(program.is_channels_last)
            executor = Vectorised(self.task, self.training, program, self.sequential, width=width, examples=shared)
            self._examples[program.is_channels_last] = executor.examples
            self._vectorised[width, is_compiled] = executor
        executor.threads = self.threads
        return executor

    def release_memory(self, plan: Plan) -> None:
        """Release the memory that trials used, but keep compiled code and the examples that the plan needs."""
        program = self._programs.get(plan.is_compiled) if plan.is_vectorised else None
        for is_channels_last, examples in self._examples.items():
            if program is None or program.is_channels_last != is_channels_last:
                examples.clear()
        for executor in self._vectorised.values():
            executor.release_buffers()
        trim_heap()

    def max_width(self, *, is_native: bool = False) -> int:
        """Return the largest useful number of sites per batched computation that fits in memory."""
        from torch import nn

        from simulations.engine.vectorised.executor import VECTORS_NATIVE, width_for
        from simulations.engine.vectorised.support import new_model

        if is_native:
            limit = max(self.threads, min(MAX_WIDTH, width_for(self._layout.size_bytes, self.device, VECTORS_NATIVE)))
            return limit - limit % self.threads  # so that all threads get the same load
        if self.device.type == "cuda":
            limit = MAX_WIDTH_GPU
        else:
            is_convolved = any(isinstance(module, nn.modules.conv._ConvNd) for module in new_model(self.task).modules())
            limit = MAX_WIDTH_CONVOLUTION if is_convolved else MAX_WIDTH
        return min(limit, width_for(self._layout.size_bytes, self.device))

    @property
    def device(self) -> torch.device:
        """The training device."""
        return choose(self.training.device)

    def processors(self) -> int:
        """Return how many processes can train at once without competing for cores or GPUs."""
        if self.device.type == "cuda":
            return max(1, cuda_probe.count_usable())
        if self.device.type != "cpu":
            return 1
        return max(1, cores() // self.training.cpu_threads)


def cores() -> int:
    """Return the number of CPU cores that this process may use."""
    return cpu_count()
