"""Choose the fastest execution mode for a simulation on this machine, by timing a short trial.

The trial trains some sites of the first cohort in each mode that the task supports, and discards the results. A mode is
eligible only if it reproduces the sequential result; see ``equivalence``. ``simulations.world.port`` calls ``choose``
before the first training. The choice is stored next to the journal (``engine.json``) so that a resumed or repeated run
uses the same mode: ``vectorised`` updates differ from the others in their last digits. The worker count has no effect.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import logging
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fl.errors import ConfigError, JournalError, TaskError
from fl.system.files import write_atomic
from simulations.engine import cuda, isolation
from simulations.engine.config import EngineConfig
from simulations.engine.equivalence import Comparison, LostWarningError, StateCheck, StatefulError
from simulations.engine.executors import ExecutorFactory, Plan
from simulations.engine.flower.seeding import preserve_global_state
from simulations.engine.process import FORK_IS_UNSAFE, fork_obstacle, is_fork_safe, run_in_child
from simulations.engine.work import Executor, Model, SimulatedJob, even_width

log = logging.getLogger(__name__)

FILE = "engine.json"

MIN_TRIAL_RUN_S = 3.0
"""Runs that need less CPU time than this skip the trial. CPU time, unlike wall time, is nearly constant between
measurements, so a short run always uses the same mode and is bit-identical when repeated."""

MIN_POOL_RUN_S = 3.0
"""Runs shorter than this do not start worker processes."""

MIN_WORK_UNIT_S = 0.002
"""Work units shorter than this are faster to compute than to send to a worker."""

SLOW_GROUP_S = 0.2
"""If a vectorised group takes longer than this, width 1 is tried too, because it balances better across workers."""

MARGIN = 0.9
"""A mode must take less than this fraction of the best time so far to win, because short timings are noisy."""

RETIMED_GROUPS = 50
"""Timing compiled code again trains twelve groups, which a run with fewer groups than this cannot win back."""

SAMPLE_S = 2.0
"""Time budget for one measurement."""

_MAX_TRIED_MODEL_BYTES = 128 << 20
"""On a CPU, a larger model is vectorised only on request, because that trial needs over 20 times its size in memory."""


@dataclasses.dataclass(frozen=True, slots=True)
class Choice:
    """The result of the trial.

    Attributes:
        plan: The chosen execution plan.
        why: The reason, for the log.
        seconds: Measured seconds per site, by executor name.
        is_fallback: Whether the task's or CUDA's state rules out the faster modes, which is logged as a warning.
    """

    plan: Plan
    why: str = ""
    seconds: dict[str, float] = dataclasses.field(default_factory=dict)
    is_fallback: bool = False

    def as_dict(self) -> dict[str, Any]:
        """Return the content of ``engine.json``."""
        return {
            "mode": self.plan.mode,
            "width": self.plan.width,
            "compile": self.plan.is_compiled,
            "workers": self.plan.workers,
            "why": self.why,
            "seconds_a_site": {name: round(seconds, 6) for name, seconds in self.seconds.items()},
        }


def choose(
    config: EngineConfig,
    executors: ExecutorFactory,
    jobs: Sequence[SimulatedJob],
    model: Model,
    *,
    left: int,
    exact: bool,
) -> tuple[Executor, Choice]:
    """Choose an executor and log the choice.

    Args:
        config: The scenario's ``[engine]`` table.
        executors: Creates the executors.
        jobs: The jobs of the first cohort.
        model: The global model.
        left: The total number of site trainings that remain in the run.
        exact: Allow only modes that are bit-identical to a deployed site.

    Raises:
        ConfigError: If the scenario asks for the vectorised engine, and either ``exact`` is set or that engine would
            not reproduce the sequential result.
    """
    if exact and config.mode == "vectorised":
        raise ConfigError("engine.mode is vectorised, which is not bit-identical to deployed sites", hint="--mode pool")
    if config.mode == "vectorised" and (reason := jobs[0].needs_worker):
        raise _unsupported_error(reason)
    jobs = [as_plain_training(job) for job in jobs]
    executors.threads = config.workers or executors.processors()
    trial = _Trial(config, executors, jobs, model, left, exact=exact)
    device = executors.device.type
    if not is_fork_safe() and config.mode == "pool":
        choice = Choice(Plan(), fork_obstacle(), is_fallback=True)
    elif not cuda.has_gpus() or executors.threads == 1 or config.mode == "sequential" or not is_fork_safe():
        choice = trial.choose()
    elif cuda.can_fork(device):
        try:  # in a child, so that this process can still fork workers afterwards
            choice = run_in_child(trial.choose)
        except EOFError:
            choice = Choice(Plan(), "the trial failed")
    elif config.mode == "pool":
        choice = Choice(Plan(), cuda.USED_BEFORE_FORK, is_fallback=True)
    else:
        choice = trial.choose()
        if choice.plan.workers > 1:
            plan = dataclasses.replace(choice.plan, workers=1)
            choice = dataclasses.replace(choice, plan=plan, why=cuda.USED_BEFORE_FORK, is_fallback=True)
    if choice.plan.workers > 1 and (obstacle := fork_obstacle()):  # the trial may have started a library's threads
        plan = dataclasses.replace(choice.plan, workers=1)
        choice = dataclasses.replace(choice, plan=plan, why=obstacle, is_fallback=True)
    executors.release_memory(choice.plan)
    executor = executors.executor(choice.plan)
    figures = ", ".join(f"{name} {1e3 * seconds:.3g}" for name, seconds in choice.seconds.items())
    level = logging.WARNING if choice.is_fallback else logging.INFO
    log.log(level, "engine: %s: %s%s", executor.name, choice.why, f" (ms per site: {figures})" if figures else "")
    return executor, choice


def as_plain_training(job: SimulatedJob) -> SimulatedJob:
    """Return the job that the trial times: unmasked training, which needs no session and can be repeated."""
    cohort = job.request.cohort or 1  # a masked request has none, and a site with keys requires one
    request = dataclasses.replace(job.request, phase="train", stage="", cohort=cohort)
    return dataclasses.replace(job, request=request, payload=b"", is_trial=True)


def write(directory: Path, choice: Choice) -> None:
    """Store a choice next to the journal."""
    write_atomic(directory / FILE, json.dumps(choice.as_dict(), indent=2) + "\n")


def recorded(directory: Path, config: EngineConfig) -> EngineConfig:
    """Return ``config`` with the stored settings that affect the exact result, or unchanged if none are stored.

    Raises:
        JournalError: If the record cannot be read.
    """
    path = directory / FILE
    if config.mode != "auto" or not path.exists():
        return config
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        if stored["mode"] != "vectorised":
            return dataclasses.replace(config, mode=stored["mode"])
        return dataclasses.replace(config, mode="vectorised", width=stored["width"], compile=stored["compile"])
    except (OSError, ValueError, KeyError, TypeError, ConfigError) as err:
        raise JournalError(f"cannot read {path}: {err}", hint="delete the file to choose the engine again") from err


def _unsupported_error(reason: str) -> ConfigError:
    return ConfigError(
        f"engine.mode is vectorised, which cannot reproduce this task's sequential training: {reason}",
        hint="--mode sequential; in a new run, --mode auto takes the fastest engine that computes the same model",
    )


class _Trial:
    """Times each eligible mode until the fastest is known."""

    def __init__(
        self,
        config: EngineConfig,
        executors: ExecutorFactory,
        jobs: Sequence[SimulatedJob],
        model: Model,
        left: int,
        *,
        exact: bool,
    ) -> None:
        self._config, self._executors, self._jobs, self._model = config, executors, jobs, model
        self._remaining, self._exact = left, exact
        self._seconds: dict[str, float] = {}
        self._notes: list[str] = []
        self._compared: set[Executor] = set()

    @functools.cached_property
    def _comparison(self) -> Comparison:
        """Created lazily, because querying the GPU's precision prevents forking workers afterwards."""
        return Comparison(self._executors, self._jobs, self._model)

    def choose(self) -> Choice:
        """Return the plan and the measurements."""
        if self._config.mode == "sequential":
            return Choice(Plan(), "set by engine.mode")
        with isolation.trial(self._executors.task):
            return self._try_modes()

    def _try_modes(self) -> Choice:
        config = self._config
        state = StateCheck(self._executors)
        try:
            if config.mode == "pool":
                # Workers share files, so a task that writes them needs no probe, which would write them too.
                if state.has_user_code and not state.writer:
                    state.load_data(self._jobs[0])
                    if is_fork_safe():  # in a child, because torch's threads would not survive the forks
                        with contextlib.suppress(EOFError):  # the pool reports workers that die
                            run_in_child(lambda: self._probe_twice(state))
                return Choice(Plan(workers=config.workers or self._executors.processors()), "set by engine.mode")
            if state.writer:
                raise StatefulError(f"the task may keep state in files (its code uses {state.writer})")
            with preserve_global_state():
                state.load_data(self._jobs[0])
                try:
                    state.probe(self._jobs[0], self._model)
                    state.check_files()
                    return self._fastest()
                finally:
                    state.check()
        except StatefulError as err:
            state.restore()
            if config.mode == "vectorised":
                raise _unsupported_error(str(err)) from None
            return Choice(Plan(), str(err), is_fallback=True)

    def _probe_twice(self, state: StateCheck) -> None:
        """The second call reveals changes to objects that the first has put into a cache."""
        for _ in range(2):
            state.probe(self._jobs[0], self._model)

    def _fastest(self) -> Choice:
        config, processors = self._config, self._executors.processors()
        if config.mode == "auto":
            sequential_s, cpu_s = self._time_sequential()
            if cpu_s * self._remaining < MIN_TRIAL_RUN_S:
                return self._choice(Plan(), f"the run takes about {sequential_s * self._remaining:.2g} s")
            best = Plan(), sequential_s
        else:
            best = Plan(), float("inf")
        if not self._exact and (found := self._time_vectorised(best[1])) and found[1] < MARGIN * best[1]:
            best = found
        plan, best_s = best
        if best_s == float("inf"):  # the vectorised engine was asked for, but the sites fail or warn
            return self._choice(Plan(), "the trial failed")
        return self._choice(self._distribute(plan, best_s, processors), "fastest in the trial")

    def _choice(self, plan: Plan, why: str) -> Choice:
        return Choice(plan, "; ".join([why, *self._notes]), self._seconds)

    def _time_sequential(self) -> tuple[float, float]:
        """Return the sequential wall and CPU seconds per site, after one warm-up call."""
        sequential, number = self._executors.sequential, 1
        self._measure(sequential, self._jobs[:1])
        started = time.process_time()
        seconds = self._measure(sequential, self._jobs[:1])
        if len(self._jobs) > 1 and seconds < SAMPLE_S / 4:  # sites differ in size
            number = min(len(self._jobs), max(2, int(SAMPLE_S / 10 / seconds)), 16)
            started = time.process_time()
            seconds = self._measure(sequential, self._jobs[:number])
        self._seconds["sequential"] = seconds
        return seconds, (time.process_time() - started) / number

    def _time_vectorised(self, sequential_s: float) -> tuple[Plan, float] | None:
        """Return the fastest vectorised plan and its seconds per site, or ``None`` if vectorisation fails."""
        config, executors = self._config, self._executors
        try:
            if reason := self._jobs[0].needs_worker:
                raise TaskError(reason)
            is_large = executors.device.type == "cpu" and self._model.layout.size_bytes > _MAX_TRIED_MODEL_BYTES
            if is_large and config.mode == "auto" and not (config.width or config.compile):
                raise TaskError("the trial of so large a model needs too much memory")
            executors.vectorised(1, False)  # inspecting the model takes no training
            if not self._comparison.expected():
                self._notes.append("not vectorised, because no site could train in the trial")
                return None
            width = config.width or executors.max_width()
            if config.compile and config.width:  # fully specified, as when a run is resumed
                seconds, width = self._time_at_width(width, True, sequential_s)
                return Plan(is_vectorised=True, width=width, is_compiled=True), seconds
            seconds, width = self._time_at_width(width, False, sequential_s)
            is_heavy = seconds * min(width, len(self._jobs)) > SLOW_GROUP_S and executors.device.type == "cpu"
            if is_heavy and config.width is None and width > 1:
                one_s, _ = self._time_at_width(1, False, sequential_s)
                if one_s < seconds / MARGIN:
                    seconds, width = one_s, 1
            plan = Plan(is_vectorised=True, width=width)
            return self._compiled(plan, seconds, sequential_s)
        except LostWarningError:
            self._notes.append("not vectorised, because training reports a warning")
            return None
        except TaskError as err:
            if config.mode == "vectorised":
                raise _unsupported_error(err.message) from None
            self._notes.append(f"not vectorised, because {err.message}")
            return None

    def _time_at_width(self, width: int, is_compiled: bool, sequential_s: float) -> tuple[float, int]:
        """Return the seconds per site at this width, and the width used, which is lower if memory ran out."""
        executor = self._executors.vectorised(width, is_compiled)
        number = width if sequential_s == float("inf") else min(width, max(1, int(SAMPLE_S / max(sequential_s, 1e-6))))
        trial_jobs = self._jobs[:number]
        executor.is_on_trial = True
        try:
            if executor not in self._compared:
                self._comparison.check(executor, number)
                self._compared.add(executor)
            if not executor.problem:
                self._measure(executor, trial_jobs)
        finally:
            executor.is_on_trial = False
        if executor.problem:
            raise TaskError(executor.problem)
        seconds = min(self._measure(executor, trial_jobs) for _ in range(2))
        self._seconds[executor.name] = min(seconds, self._seconds.get(executor.name, seconds))
        return seconds, executor.width

    def _compiled(self, plan: Plan, seconds: float, sequential_s: float) -> tuple[Plan, float]:
        """Return the plan, compiled if that is requested or faster."""
        program = self._executors.vectorised(plan.width, False).program
        wanted = self._config.compile
        if (
            not program.can_compile
            or wanted is False
            or (wanted is None and seconds * self._remaining < program.break_even_s)
        ):
            return plan, seconds
        started = time.perf_counter()
        width = plan.width
        if program.network:
            width = self._config.width or self._executors.max_width(is_native=True)
        try:
            compiled_s, _ = self._time_at_width(width, True, sequential_s)
            self._notes.append(f"compiling took {time.perf_counter() - started:.2g} s")
            is_long_run = self._remaining > RETIMED_GROUPS * min(width, len(self._jobs))
            for _ in range(2 if is_long_run else 0):  # alternate, so that background load affects both alike
                seconds = min(seconds, self._time_at_width(plan.width, False, sequential_s)[0])
                compiled_s = min(compiled_s, self._time_at_width(width, True, sequential_s)[0])
        except TaskError as err:
            self._notes.append(f"not compiled: {err.message}")
            return plan, seconds
        if wanted or compiled_s < seconds:  # the compile time is already spent
            return dataclasses.replace(plan, width=width, is_compiled=True), compiled_s
        return plan, seconds

    def _distribute(self, plan: Plan, seconds: float, processors: int) -> Plan:
        """Return the plan with the fastest number of workers, and a group width that balances their load.

        The groups do not depend on the number of workers, even a configured one, because they affect the last digits
        of convolutions.
        """
        if fork_obstacle() == FORK_IS_UNSAFE:
            return plan
        spread = dataclasses.replace(plan, workers=processors, width=self._balanced_width(plan, processors))
        may_be_faster = seconds * self._remaining > MIN_POOL_RUN_S and seconds * spread.width > MIN_WORK_UNIT_S
        if processors == 1 or not may_be_faster or len(self._jobs) <= spread.width:
            return dataclasses.replace(plan, workers=self._config.workers or 1)
        if self._config.workers is not None:
            return dataclasses.replace(spread, workers=self._config.workers)
        if cuda.has_gpus() or not is_fork_safe():  # no pool can be timed; ``choose`` decides whether one can start
            return spread
        number = max(processors * spread.width, min(len(self._jobs), int(SAMPLE_S / seconds)))
        pool = self._executors.executor(spread)
        try:
            self._measure(pool, self._jobs[: processors * spread.width])  # each warms up
            pooled_s = min(self._measure(pool, self._jobs[:number]) for _ in range(2))
        finally:
            pool.close()
        self._seconds[pool.name] = pooled_s
        if pooled_s < MARGIN * seconds:
            return spread
        # Native kernels give the same bits at any width, and each further group costs as much as several small sites.
        is_native = plan.is_compiled and self._executors.vectorised(plan.width, True).program.network
        return plan if is_native else dataclasses.replace(spread, workers=1)

    def _balanced_width(self, plan: Plan, processors: int) -> int:
        """Return the plan's width, or a smaller one that reduces the load on the busiest worker."""
        if self._config.width is not None:
            return plan.width
        if plan.is_compiled and not self._executors.vectorised(plan.width, True).program.fits_any_width:
            return plan.width  # another width would need recompiling
        return even_width(len(self._jobs), plan.width, processors)

    def _measure(self, executor: Executor, jobs: Sequence[SimulatedJob]) -> float:
        """Return the seconds per site."""
        started = time.perf_counter()
        for _ in executor.execute(jobs, self._model):
            pass
        return (time.perf_counter() - started) / len(jobs)
