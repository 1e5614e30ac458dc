"""Executes the runs of a sweep on a Ray cluster, each whole run in one actor, for ``fl sim sweep --ray-address``.

No shared file system is needed for journals. The driver uploads a run's journal if it has one, the actor runs or
resumes it in a temporary directory with the worker process of a local sweep, and the driver downloads it when the run
ends or is interrupted. If the actor dies, another one repeats the run from the driver's copy.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import tempfile
from collections import Counter, deque
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path
from typing import Any

from fl.errors import FLError, JournalError, StorageError
from fl.journal.event_log import EVENTS, Journal, load_state
from simulations.engine.ray.actors import ATTEMPTS, POLL_S, Actor, ActorBase, ActorLostError, Actors, Resources
from simulations.engine.ray.connection import RayOptions, connected
from simulations.engine.ray.environment import Environment
from simulations.engine.worker_spec import create_task
from simulations.outcome import Outcome
from simulations.sweep.pool import EXIT_GRACE_S, Failed, Run, RunEvent, RunWorker, crash_of

BLOCK_BYTES = 16 << 20
"""Journals are transferred in blocks of about this size, so that they need not fit in memory."""

Block = list[tuple[str, bytes]]
"""Parts of files, by relative path. Each part is appended to its file."""

JOURNAL = "journal"


def execute_runs_on_ray(
    runs: Sequence[Run], options: RayOptions, processes: int | None
) -> Generator[tuple[int, RunEvent]]:
    """As ``pool.execute_runs``, with up to ``processes`` actors; by default as many as fit on the cluster.

    Raises:
        ConfigError: If the cluster cannot run the sweep.
        UnreachableError: If the cluster cannot be reached, or has no free resources.
    """
    if not runs:
        return
    scenarios = [run.scenario for run in runs]
    names = [table["name"] for scenario in scenarios for table in (scenario.config.task, scenario.config.strategy)]
    settings = [
        [create_task(scenario.config, run.search_path), scenario.population, scenario.config.run.initial_model]
        for run, scenario in zip(runs, scenarios, strict=True)
    ]
    environment = Environment.capture(names, runs[0].search_path, settings, runs=[it.config for it in scenarios])
    cpus = max(scenario.config.training.cpu_threads * (scenario.engine.workers or 1) for scenario in scenarios)
    with connected(options.address) as ray:
        devices = [scenario.config.training.device for scenario in scenarios]
        resources = Resources.for_training(ray, options, devices, cpus)
        with contextlib.closing(Actors(ray, RunActor, environment, resources, processes)) as actors:
            yield from _Scheduler(actors, runs).events()


class _Scheduler:
    """Assigns runs to idle actors, and collects their events and journals."""

    def __init__(self, actors: Actors, runs: Sequence[Run]) -> None:
        self._actors, self._runs = actors, runs
        self._waiting = deque(range(len(runs)))
        self._busy: dict[Actor, int] = {}
        self._polls: dict[Any, Actor] = {}
        self._deaths = Counter[int]()

    def events(self) -> Iterator[tuple[int, RunEvent]]:
        """Run the sweep. If it is interrupted, the unfinished journals are downloaded so that they can be resumed."""
        actors = self._actors
        try:
            while self._waiting or self._busy:
                actors.grow(len(self._waiting) + len(self._busy))
                for actor in [actor for actor in actors.ready if actor not in self._busy]:
                    if self._waiting:
                        self._busy[actor] = self._waiting.popleft()
                        yield from self._step(actor, None)
                    else:
                        actors.release(actor)  # so that an autoscaler can remove its node
                for poll in actors.wait(list(self._polls)) if self._waiting or self._busy else ():
                    yield from self._step(self._polls.pop(poll), poll)
        finally:
            for actor in self._busy:
                actor.handle.stop.remote()
            for actor, index in self._busy.items():
                with contextlib.suppress(ActorLostError, FLError):
                    self._download(actor, self._runs[index])

    def _step(self, actor: Actor, poll: Any) -> Iterator[tuple[int, RunEvent]]:
        """Start an actor's run, or handle the result of a poll."""
        index = self._busy[actor]
        run = self._runs[index]
        try:
            event = self._begin(actor, run) if poll is None else self._actors.result(actor, poll)
            if poll is not None and isinstance(event, Outcome | Failed):
                self._download(actor, run)
        except ActorLostError as err:
            self._deaths[index] += 1
            if self._deaths[index] < ATTEMPTS:
                self._waiting.appendleft(self._busy.pop(actor))
                return
            event = Failed(f"its Ray worker died {ATTEMPTS} times: {err}", "does it have enough memory?")
        if isinstance(event, Outcome | Failed):
            del self._busy[actor]
        else:
            self._polls[actor.handle.next_event.remote()] = actor
        if isinstance(event, Outcome):
            event = Outcome.of(run.directory, load_state(run.directory), run.scenario)
        if event:
            yield index, event

    def _begin(self, actor: Actor, run: Run) -> Failed | None:
        """Upload a run's journal, if it has one, and start the run."""
        self._actors.result(actor, actor.handle.clear.remote())
        if (run.directory / EVENTS).exists():
            try:
                Journal(run.directory).close()  # fails if another process is running it
            except FLError as err:
                return Failed(err.message, err.hint)
            for block in _read_blocks(run.directory):
                self._actors.result(actor, actor.handle.write.remote(block))
        self._actors.result(actor, actor.handle.begin.remote(run))
        return None

    def _download(self, actor: Actor, run: Run) -> None:
        """Replace a run's journal with the actor's copy once that has arrived completely, and append its output."""
        parent = run.directory.parent
        try:
            parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(prefix=".download-", dir=parent) as scratch:
                new = Path(scratch, JOURNAL)
                output = self._actors.result(actor, actor.handle.open_journal.remote(run.log))
                while block := self._actors.result(actor, actor.handle.read.remote()):
                    _write_block(block, new)
                if (new / EVENTS).exists():
                    with contextlib.suppress(FileNotFoundError):
                        run.directory.rename(Path(scratch, "replaced"))
                    new.rename(run.directory)
            if output:
                with run.log.open("ab") as file:
                    file.write(output)
        except OSError as err:
            raise StorageError(f"cannot write the journal {run.directory}: {err.strerror}") from err


def _read_blocks(directory: Path) -> Iterator[Block]:
    block: Block = []
    size_bytes = 0
    for path in sorted(filter(Path.is_file, directory.rglob("*"))):
        with path.open("rb") as file:
            while True:
                block.append((str(path.relative_to(directory)), part := file.read(BLOCK_BYTES)))
                if (size_bytes := size_bytes + len(part)) >= BLOCK_BYTES:
                    yield block
                    block, size_bytes = [], 0
                if len(part) < BLOCK_BYTES:
                    break
    if block:
        yield block


def _write_block(block: Block, directory: Path) -> None:
    for name, part in block:
        if Path(name).is_absolute() or ".." in Path(name).parts:
            raise JournalError(f"a journal from Ray has the file {name!r}, which is outside its directory")
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        with (directory / name).open("ab") as file:
            file.write(part)


# ---- on the cluster ----


class RunActor(ActorBase):
    """Executes one run at a time in a child process, which may crash or fork without affecting the actor."""

    def __init__(self) -> None:
        super().__init__()
        self._worker: RunWorker | None = None
        self._blocks: Iterator[Block] = iter(())
        self._logs: tuple[Path, Path] | None = None

    @property
    def _journal(self) -> Path:
        return self.scratch / "run" / JOURNAL

    def clear(self) -> None:
        """Delete the previous run's files."""
        shutil.rmtree(self._journal.parent, ignore_errors=True)
        self._logs = None

    def write(self, block: Block) -> None:
        """Receive a block of the journal."""
        _write_block(block, self._journal)

    def begin(self, run: Run) -> None:
        """Start a run, whose paths are those of the driver."""
        here = Run(run.scenario, self._journal, self.search_path or run.search_path)
        self._logs = here.log, run.log
        self._worker = self._worker or RunWorker()
        self._worker.pipe.send(here)

    def next_event(self) -> RunEvent | None:
        """Return the run's latest event; ``None`` if there is none soon, so that other calls are not blocked."""
        assert self._worker
        assert self._logs
        pipe, (log, drivers_log) = self._worker.pipe, self._logs
        event: RunEvent | None = None
        try:
            while not isinstance(event, Outcome | Failed) and pipe.poll(0 if event else POLL_S):
                event = pipe.recv()
        except (EOFError, OSError):
            event, self._worker = crash_of(self._worker.stop(None), log), None
        if isinstance(event, Failed) and event.hint:
            return dataclasses.replace(event, hint=event.hint.replace(str(log), str(drivers_log)))
        return event

    def stop(self) -> None:
        """Interrupt the run."""
        if self._worker:
            self._worker.process.terminate()
            self._worker.stop(EXIT_GRACE_S)
            self._worker = None

    def open_journal(self, drivers_log: Path) -> bytes:
        """Start reading the journal of the run with this log file, and return the end of its output."""
        if self._logs is None or self._logs[1] != drivers_log:  # interrupted before the run began
            self._blocks = iter(())
            return b""
        self._blocks = _read_blocks(self._journal)
        if not self._logs[0].exists():
            return b""
        with self._logs[0].open("rb") as file:
            file.seek(max(0, self._logs[0].stat().st_size - BLOCK_BYTES))
            return file.read()

    def read(self) -> Block:
        """Return the journal's next block; an empty one at the end."""
        return next(self._blocks, [])

    def close(self) -> None:
        """Stop the child process, and delete the temporary files."""
        self.stop()
        super().close()
