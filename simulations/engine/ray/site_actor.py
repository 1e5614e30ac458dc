"""The Ray actor that trains and evaluates sites for ``RayExecutor``, with the same executors as a local process."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import pickle
import time
from collections.abc import Sequence
from functools import partial

import numpy as np
import numpy.typing as npt

from fl.errors import FLError
from fl.policy.owner_policy import OPEN
from fl.protocol.port import Reply
from fl.worker.worker import Worker
from simulations.engine import isolation
from simulations.engine.choose import Choice, as_plain_training, choose
from simulations.engine.config import EngineConfig
from simulations.engine.equivalence import StateCheck, StatefulError
from simulations.engine.executors import ExecutorFactory, Plan
from simulations.engine.guard import Watched
from simulations.engine.loaded_sites import LoadedSites
from simulations.engine.ray.actors import ActorBase
from simulations.engine.sequential import Sequential
from simulations.engine.work import Executor, Model, SimulatedJob
from simulations.engine.worker_spec import WorkerSpec


@dataclasses.dataclass(frozen=True, slots=True)
class Broadcast:
    """What all jobs of a request share. It is put into Ray's object store once, and copied once to each node.

    Attributes:
        number: Distinguishes it from the run's other broadcasts.
        spec: The task.
        plan: How each actor trains its sites.
        model: The global model.
    """

    number: int
    spec: WorkerSpec
    plan: Plan
    model: Model


@dataclasses.dataclass(frozen=True, slots=True)
class PackedReply:
    """A pickled reply with its arrays kept apart, so that the driver reads them in the object store without a copy."""

    pickled: bytes
    buffers: Sequence[npt.NDArray[np.uint8]]

    @classmethod
    def of(cls, reply: Reply) -> PackedReply:
        """Pack a reply. Its arrays are copied, because an executor reuses them for the next reply."""
        buffers: list[pickle.PickleBuffer] = []
        pickled = pickle.dumps(reply, protocol=5, buffer_callback=buffers.append)
        return cls(pickled, [np.frombuffer(buffer.raw(), np.uint8).copy() for buffer in buffers])

    def unpack(self) -> Reply:
        """Return the reply."""
        reply: Reply = pickle.loads(self.pickled, buffers=self.buffers)  # noqa: S301  # Ray unpickles all results
        return reply


@dataclasses.dataclass(frozen=True, slots=True)
class Status:
    """The small part of a call's result, which the driver reads before it needs the replies.

    Attributes:
        seconds: The time that the call took.
        logs: The logger, level and text of each log record.
    """

    seconds: float
    logs: Sequence[tuple[str, int, str]]


class _ActorExecutors(ExecutorFactory):
    """Makes the trial balance its groups of sites over all actors, as it does over the cores of one machine."""

    actors = 1

    def processors(self) -> int:
        return self.actors


class SiteActor(ActorBase):
    """Runs jobs of any site. It keeps nothing between calls that affects a result, so every call can be repeated."""

    def __init__(self) -> None:
        super().__init__()
        self._executors: _ActorExecutors | None = None
        self._executor: Executor | None = None
        self._broadcast: Broadcast | None = None
        self._isolation = contextlib.ExitStack()
        self._logs = _LogBuffer()
        logging.getLogger().handlers = [self._logs]

    def choose(
        self,
        broadcast: Broadcast,
        config: EngineConfig,
        jobs: Sequence[SimulatedJob],
        left: int,
        exact: bool,
        actors: int,
    ) -> Choice | FLError:
        """Choose the plan on the hardware that will run it. The mode ``pool`` or ``sequential`` needs no timing."""
        try:
            executors, model = self._factory(broadcast), self._model(broadcast)
            if config.mode in ("auto", "vectorised"):
                executors.actors = actors
                return choose(dataclasses.replace(config, workers=1), executors, jobs, model, left=left, exact=exact)[1]
            state = StateCheck(executors)
            if state.writer and (config.mode == "sequential" or isolation.has_directories()):
                raise StatefulError(f"the task may keep state in files (its code uses {state.writer})")
            _warm_up(state, jobs[0], model)
            state.check_files()  # a site's next job may go to another actor
            return Choice(Plan(), "one site at a time in each worker")
        except StatefulError as err:
            return Choice(Plan(), str(err), is_fallback=True)
        except FLError as err:
            return err
        finally:
            self._logs.drain()  # the trial's results are discarded

    def execute(
        self, broadcast: Broadcast, groups: Sequence[Sequence[SimulatedJob]]
    ) -> tuple[Status | FLError, list[PackedReply]]:
        """Run groups of jobs, and return the replies in order."""
        model = self._model(broadcast)
        try:
            executor = self._executor = self._executor or self._create_executor(broadcast, groups[0][0], model)
        except FLError as err:
            return err, []
        began_s = time.perf_counter()
        replies = [PackedReply.of(reply) for group in groups for reply in executor.execute(group, model)]
        return Status(time.perf_counter() - began_s, self._logs.drain()), replies

    def _model(self, broadcast: Broadcast) -> Model:
        """Return a private copy of the model, because torch warns about read-only memory."""
        if self._broadcast is None or self._broadcast.number != broadcast.number:
            model = Model(broadcast.model.layout, broadcast.model.vector_P.copy())
            self._broadcast = dataclasses.replace(broadcast, model=model)
        return self._broadcast.model

    def _factory(self, broadcast: Broadcast) -> _ActorExecutors:
        if self._executors is None:
            spec = broadcast.spec
            search_path = self.search_path or spec.search_path
            self._isolation.enter_context(isolation.of_run(spec.config, search_path))  # for the actor's life
            task, training = dataclasses.replace(spec, search_path=search_path).create_task(), spec.config.training
            sequential = Sequential(partial(Worker, task, training, policy=OPEN), LoadedSites.of(spec.config))
            self._executors = _ActorExecutors(task, training, sequential, broadcast.model.layout)
        return self._executors

    def _create_executor(self, broadcast: Broadcast, job: SimulatedJob, model: Model) -> Executor:
        executors, plan = self._factory(broadcast), broadcast.plan
        state = StateCheck(executors)
        try:
            _warm_up(state, job, model)
        except StatefulError:
            state.restore()  # ``Watched`` reports the change when the job causes it again
        self._logs.drain()
        inner = executors.vectorised(plan.width, plan.is_compiled) if plan.is_vectorised else executors.sequential
        if not state.has_user_code:
            return inner
        return Watched(inner, executors.snapshot(copies_bytes=0), plan.width, restores=False)


def _warm_up(state: StateCheck, job: SimulatedJob, model: Model) -> None:
    """Fill the task's caches, so that they do not count as state. A forked worker inherits them instead."""
    if not state.writer:  # a probe would write files
        state.load_data(job)
        state.probe(as_plain_training(job), model)


class _LogBuffer(logging.Handler):
    """Keeps log records until they are sent to the driver."""

    def __init__(self) -> None:
        super().__init__()
        self._records: list[tuple[str, int, str]] = []

    def emit(self, record: logging.LogRecord) -> None:
        """Keep a formatted record, including its traceback."""
        self._records.append((record.name, record.levelno, self.format(record)))

    def drain(self) -> list[tuple[str, int, str]]:
        """Return and forget the records."""
        records, self._records = self._records, []
        return records
