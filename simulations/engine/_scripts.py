"""Simulates the sites of a script. Each has a process and a directory, and threads of this process wait for them."""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import contextvars
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fl.errors import ConfigError
from fl.protocol.port import Reply
from fl.system.portable import cpu_count
from fl.tasks._script import kept
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from simulations.engine.config import EngineConfig
from simulations.engine.work import Executor, Job, Model

if TYPE_CHECKING:
    from simulations.scenario import Scenario

MAX_KEPT = 8
"""So many sites keep their process between requests. Each holds its data, and possibly GPU memory."""


class ScriptSites:
    """The processes of a run's sites.

    Args:
        may_stay: The run file's ``run.keep_loaded``.
    """

    def __init__(self, *, may_stay: bool) -> None:
        self.processes = kept.Processes(MAX_KEPT)
        self._may_stay = may_stay

    def placed(self, site: Site, directory: Path) -> contextlib.AbstractContextManager[None]:
        """Return the context in which a site's script uses this directory, and a log beside it."""
        log = directory.with_name(f"{site.id}.log")
        return kept.placed(kept.Place(processes=self.processes, directory=directory, may_stay=self._may_stay, log=log))

    def executor(self, sequential: Executor, engine: EngineConfig, training: TrainingConfig) -> Executor:
        """Return the executor for ``[engine]``. There is no trial, because it would run the script once more."""
        workers = engine.workers or max(1, cpu_count() // training.cpu_threads)
        if engine.mode == "sequential" or workers == 1:
            return sequential
        return _Threads(sequential, workers, self.processes)


class _Threads:
    """An ``Executor`` that answers at most ``workers`` jobs at once."""

    def __init__(self, sequential: Executor, workers: int, processes: kept.Processes) -> None:
        self.name = f"{workers} scripts at once"
        self.chunk = 8 * workers
        self._sequential = sequential
        self._workers = workers
        self._processes = processes

    def execute(self, jobs: Sequence[Job], model: Model | None) -> Iterator[Reply]:
        """See ``Executor``. Closing the iterator early kills the scripts that are still working."""
        pending: collections.deque[concurrent.futures.Future[Reply]] = collections.deque()
        with concurrent.futures.ThreadPoolExecutor(self._workers, thread_name_prefix="script") as threads:
            try:
                for job in jobs:
                    if len(pending) == 2 * self._workers:  # each finished job holds an update
                        yield _next_reply(pending)
                    pending.append(threads.submit(contextvars.copy_context().run, self._answer, job, model))
                while pending:
                    yield _next_reply(pending)
            finally:
                threads.shutdown(wait=False, cancel_futures=True)
                while not all(future.done() for future in pending):
                    self._processes.interrupt()
                    concurrent.futures.wait(pending, timeout=0.1)

    def _answer(self, job: Job, model: Model | None) -> Reply:
        (reply,) = self._sequential.execute([job], model)
        return reply

    def close(self) -> None:
        """Do nothing; the processes belong to the run."""


def _next_reply(pending: collections.deque[concurrent.futures.Future[Reply]]) -> Reply:
    reply = pending[0].result()  # it stays pending if Ctrl-C ends the wait
    pending.popleft()
    return reply


def check_scenario(scenario: Scenario, *, is_on_ray: bool) -> None:
    """Raise a ``ConfigError`` for a setting of a simulation that needs to read or change the task's data."""
    population = scenario.population
    use_directories = "give each site a directory in population.data"
    for is_set, setting, hint in (
        (is_on_ray, "Ray", "leave --ray-address out"),
        (scenario.engine.mode == "vectorised", "engine.mode vectorised", "leave it out"),
        (population.pooled, "population.pooled or baselines", "run the script by hand on the pooled data"),
        (population.examples, "population.examples", use_directories),
        (population.column, "population.column", use_directories),
        (any(attack.kind in ("label_flip", "backdoor") for attack in scenario.hostile), "poisoning", "leave it out"),
    ):
        if is_set:
            raise ConfigError(f"a script cannot be simulated with {setting}", hint=hint, code="conflict")
