"""Process pool that executes the runs of a hyperparameter sweep in parallel, for ``fl sim sweep``.

Workers are spawned, so they share no state with the parent, and each executes one run at a time. They report progress
through a pipe. A run's output goes to a log file next to its journal so that runs do not interleave. The parent handles
Ctrl-C by terminating the workers; their runs can be resumed from the journals.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import signal
import sys
import time
import traceback
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from types import FrameType

from fl.errors import FLError
from fl.system.machine.portable import CPU_LIMIT_VARIABLE, allowed_cpus, cpu_count, pin_to_cpus
from simulations import sources
from simulations.engine.process import WorkerProcess
from simulations.engine.worker_pool import Crash, WorkerPool
from simulations.outcome import Outcome
from simulations.progress_line import Progress
from simulations.run import simulate
from simulations.scenario import Scenario

PROGRESS_INTERVAL_S = 0.2
"""Minimum interval between a worker's progress reports."""

EXIT_GRACE_S = 5.0
"""Grace period for a worker to exit."""


@dataclasses.dataclass(frozen=True, slots=True)
class Run:
    """One run of a sweep.

    Attributes:
        scenario: The scenario to simulate.
        directory: The journal directory. An existing journal is resumed.
        search_path: The directory that is searched for a custom task's module.
    """

    scenario: Scenario
    directory: Path
    search_path: Path

    @property
    def log(self) -> Path:
        """The file that captures the run's output; absent if the run prints nothing."""
        return self.directory.with_name(f"{self.directory.name}.log")


@dataclasses.dataclass(frozen=True, slots=True)
class Failed:
    """A run that ended without a final model.

    Attributes:
        message: The cause, in one line.
        hint: How to fix it.
    """

    message: str
    hint: str | None = None


RunEvent = Progress | Outcome | Failed


class RunWorker(WorkerProcess):
    """A process pinned to its share of the cores, if it has one."""

    def __init__(self, cores: frozenset[int] = frozenset(), *, cpus: int | None = None) -> None:
        super().__init__(partial(_work, cores, cpus or len(cores)), spawn=True)
        self.cores = cores


def execute_runs(runs: Sequence[Run], processes: int) -> Generator[tuple[int, RunEvent]]:
    """Execute runs in up to ``processes`` workers, each pinned to its share of the CPU cores.

    Yields:
        The run's index and its next event, in order of arrival. A run's last event is an ``Outcome`` or ``Failed``.

    Guarantees:
        A failed run or crashed worker does not affect the other runs. No worker outlives the iterator; if the parent
        is killed, the workers exit after their current round.
    """
    waiting = deque(range(len(runs)))
    shares = core_shares(min(processes, max(1, len(runs))))
    cpus = max(1, cpu_count() // len(shares))  # under a quota, fewer than a worker's cores
    pool = WorkerPool(lambda number: RunWorker(shares[number], cpus=cpus), grace_s=EXIT_GRACE_S)
    idle = list(range(len(shares)))
    busy: dict[RunWorker, tuple[int, int]] = {}
    try:
        while waiting or busy:
            while waiting and idle:
                number, index = idle.pop(), waiting.popleft()
                worker = pool.ensure(number)
                busy[worker] = number, index
                worker.pipe.send(runs[index])
            for worker, event in pool.receive(busy):
                number, index = busy[worker]
                if not isinstance(event, Progress):
                    del busy[worker]
                    idle.append(number)
                yield index, crash_of(event.status, runs[index].log) if isinstance(event, Crash) else event
    finally:
        for worker in busy:
            worker.process.terminate()
        pool.close()


def core_shares(processes: int) -> list[frozenset[int]]:
    """Return the cores of each worker, from which its runs derive their own thread and worker counts."""
    cores = allowed_cpus()
    per_process = max(1, len(cores) // processes)
    return [
        frozenset(cores[place % len(cores)] for place in range(number * per_process, (number + 1) * per_process))
        for number in range(processes)
    ]


def crash_of(status: str, log: Path) -> Failed:
    """Return the failure of a run whose process has ended with a status."""
    cause = f"was killed by {status}" if status.startswith("SIG") else f"exited with {status}"
    return Failed(f"its process {cause}", f"see {log} for its output" if log.exists() else None)


# ---- in the worker ----


def _work(cores: frozenset[int], cpus: int, pipe: Connection) -> None:
    """Execute runs until the pipe closes."""
    if cores:
        pin_to_cpus(cores)
        os.environ[CPU_LIMIT_VARIABLE] = str(cpus)
    logging.getLogger(simulate.__module__).disabled = True  # the sweep reports these warnings once for all runs
    signal.signal(signal.SIGTERM, _exit_on_signal)
    while True:
        run: Run = pipe.recv()
        with _redirect_output(run.log):
            event = _execute_run(run, pipe)
        pipe.send(event)


def _exit_on_signal(number: int, frame: FrameType | None) -> None:
    sys.exit(128 + number)  # raises SystemExit, so that this worker's own pool is closed


def _execute_run(run: Run, pipe: Connection) -> Outcome | Failed:
    reported_s = -PROGRESS_INTERVAL_S

    def report(progress: Progress) -> None:
        nonlocal reported_s
        if time.monotonic() - reported_s >= PROGRESS_INTERVAL_S:
            reported_s = time.monotonic()
            pipe.send(progress)

    try:
        with sources.prepared_journal(run.scenario, run.directory, search_path=run.search_path):
            state = simulate(run.scenario, run.directory, progress=report, search_path=run.search_path)
        return Outcome.of(run.directory, state, run.scenario)
    except FLError as err:
        return Failed(err.message, err.hint)
    except BrokenPipeError:
        raise
    except Exception as err:
        traceback.print_exc()
        return Failed(f"{type(err).__name__}: {err}", f"see {run.log} for the traceback")


@contextlib.contextmanager
def _redirect_output(log: Path) -> Iterator[None]:
    """Redirect stdout and stderr to a file, and delete the file if it stays empty."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("ab") as file:
        kept = os.dup(1), os.dup(2)
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
        try:
            yield
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            for number, copy in enumerate(kept, start=1):
                os.dup2(copy, number)
                os.close(copy)
    if not log.stat().st_size:
        log.unlink()
