"""Lets several simulated sites run their scripts at once. Threads of this process wait for them."""

from __future__ import annotations

import collections
import concurrent.futures
import contextvars
from collections.abc import Iterator, Sequence

from fl.protocol.port import Reply
from fl.tasks.script import loaded_script
from simulations.engine.config import EngineConfig
from simulations.engine.scripts import ScriptSites
from simulations.engine.work import Executor, Model, SimulatedJob


def create(scripts: ScriptSites, sequential: Executor, engine: EngineConfig) -> Executor:
    """Return the executor for ``[engine]``. There is no trial, because it would run the script once more."""
    workers = engine.workers or scripts.default_workers
    if engine.mode == "sequential" or workers == 1:
        return sequential
    return _Threads(sequential, workers, scripts.processes)


class _Threads:
    """An ``Executor`` that answers at most ``workers`` jobs at once."""

    def __init__(self, sequential: Executor, workers: int, processes: loaded_script.Processes) -> None:
        self.name = f"{workers} scripts at once"
        self.chunk = 8 * workers
        self._sequential = sequential
        self._workers = workers
        self._processes = processes

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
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

    def _answer(self, job: SimulatedJob, model: Model | None) -> Reply:
        (reply,) = self._sequential.execute([job], model)
        return reply

    def close(self) -> None:
        """Do nothing; the processes belong to the run."""


def _next_reply(pending: collections.deque[concurrent.futures.Future[Reply]]) -> Reply:
    reply = pending[0].result()  # it stays pending if Ctrl-C ends the wait
    pending.popleft()
    return reply
