"""The Ray executor: long-lived actors on a cluster train the sites, and the round engine stays in the driver.

The model goes into the object store once per request. Each actor has a running call and a queued one, so that it does
not wait for the driver. Replies stay on the node that computed them until it is their turn, and only a few calls per
actor are unconsumed at a time, so the driver's memory does not depend on the number of sites. A job carries its site's
state, so any actor can run or repeat it, and the result is that of a local pool with the same plan.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from fl.errors import ConfigError, ProcessError
from fl.protocol.port import Failure, Reply
from fl.system.text import counted
from simulations.engine import isolation
from simulations.engine.choose import Choice
from simulations.engine.config import EngineConfig
from simulations.engine.equivalence import StateCheck, StatefulError
from simulations.engine.executors import ExecutorFactory, Plan
from simulations.engine.guard import Fallback
from simulations.engine.pool import is_portable
from simulations.engine.ray.actors import ATTEMPTS, Actor, ActorLostError, Actors, Resources
from simulations.engine.ray.connection import RayOptions, connected
from simulations.engine.ray.environment import Environment
from simulations.engine.ray.site_actor import Broadcast, SiteActor, Status
from simulations.engine.work import BLOCK, Executor, Model, SimulatedJob, groups
from simulations.engine.worker_spec import WorkerSpec

if TYPE_CHECKING:
    from simulations.scenario import Scenario

log = logging.getLogger(__name__)

CALLS_PER_ACTOR = 2
"""The running call and the next one."""

UNCONSUMED_PER_ACTOR = 4
"""Limit on the calls whose replies have not been consumed, so that actors continue while one slow site trains."""

CALL_S, CALL_BYTES = 0.05, 16 << 20
"""Short jobs are batched into calls of up to this duration and size of updates, because a call costs 1 to 2 ms."""

PREFETCH_BYTES = 64 << 20
"""Completed replies that are transferred to the driver's node in parallel."""


@contextlib.contextmanager
def site_actors(options: RayOptions, scenario: Scenario, spec: WorkerSpec, sites: int) -> Iterator[Actors]:
    """Connect to Ray, and yield a run's actors as soon as the first one has checked its node.

    Raises:
        ConfigError: If the run cannot be distributed, or the cluster cannot run it.
        UnreachableError: If the cluster cannot be reached, or has no free resources.
    """
    config, training = spec.config, spec.config.training
    if config.privacy or config.round.work == "equal_time":
        what = "[privacy]" if config.privacy else 'round.work = "equal_time"'
        raise ConfigError(
            f"the sites of a run with {what} cannot be distributed over Ray workers",
            hint="remove --ray-address, or distribute whole runs: fl sim sweep FILE --seeds 1-5 --ray-address ADDRESS",
        )
    settings = [dataclasses.replace(spec, attackers=None).create_task(), scenario.population.data]
    environment = Environment.capture([config.task["name"]], spec.search_path, settings, runs=[config])
    with connected(options.address) as ray:
        resources = Resources.for_training(ray, options, [training.device], training.cpu_threads)
        with contextlib.closing(Actors(ray, SiteActor, environment, resources, scenario.engine.workers)) as actors:
            cohort = config.round.cohort
            actors.grow(min(sites, cohort) if isinstance(cohort, int) else round(cohort * sites))
            actors.first_ready()
            yield actors


def choose_on_ray(
    actors: Actors,
    spec: WorkerSpec,
    config: EngineConfig,
    executors: ExecutorFactory,
    jobs: Sequence[SimulatedJob],
    model: Model,
    *,
    left: int,
    exact: bool,
) -> tuple[Executor, Choice]:
    """As ``simulations.engine.choose.choose``, but an actor runs the trial, and the executor uses the actors."""
    state = StateCheck(executors)
    if state.writer and config.mode == "pool":
        log.warning("the task's code uses %s, but Ray nodes may not share the files that it writes", state.writer)
    if config.mode == "auto" and (exact or jobs[0].store):  # nothing to time, because vectorising is ruled out
        config = dataclasses.replace(config, mode="sequential")
    is_timed = config.mode in ("auto", "vectorised") and not jobs[0].store
    trial_jobs = list(jobs) if is_timed else [jobs[0].by_value()]
    if (variables := isolation.site_variables()) and variables.own_name:  # an actor's sites would share it
        choice = Choice(Plan(), f"the task keeps Python-side state in {variables.own_name}", is_fallback=True)
    else:
        choice = _run_trial(actors, Broadcast(0, spec, Plan(), model), config, trial_jobs, left, exact, actors.limit)
    if choice.is_fallback:
        log.warning("engine: sequential on this computer instead of on Ray: %s", choice.why)
        actors.close()
        return executors.sequential, choice
    executor: Executor = RayExecutor(actors, spec, choice.plan, executors.sequential)
    log.info("engine: %s: %s", executor.name, choice.why)
    if state.has_user_code:
        with contextlib.suppress(StatefulError):  # the actors watch their own copies of the task
            state.load_data(jobs[0])
        executor = Fallback(executor, executors.sequential, executors.snapshot(copies_bytes=0))
    plan = dataclasses.replace(choice.plan, workers=actors.limit)
    return executor, dataclasses.replace(choice, plan=plan, why=f"on Ray; {choice.why}")


def _run_trial(actors: Actors, *arguments: object) -> Choice:
    for _ in range(ATTEMPTS):
        actor = actors.first_ready()
        call = actor.handle.choose.remote(*arguments)
        while not actors.wait([call]):  # the other actors start in the meantime
            pass
        with contextlib.suppress(ActorLostError):
            choice: Choice = actors.result(actor, call)
            return choice
    raise ProcessError(f"{ATTEMPTS} Ray workers died while they tried the task", hint="do they have enough memory?")


@dataclasses.dataclass(slots=True, eq=False)
class _Call:
    """Groups of jobs that are sent to an actor together.

    Attributes:
        groups: The jobs.
        deaths: Number of actors that died while they ran this call.
        actor: The assigned actor.
        replies: Ray's reference to the replies.
        is_done: Whether the actor has completed the call.
    """

    groups: Sequence[Sequence[SimulatedJob]]
    deaths: int = 0
    actor: Actor | None = None
    replies: Any = None
    is_done: bool = False


class RayExecutor:
    """An ``Executor`` that distributes jobs over Ray actors.

    Args:
        actors: Actors of the class ``SiteActor``.
        spec: The task.
        plan: How each actor trains its sites.
        sequential: Runs the requests that a local pool would not send to its workers either.
    """

    def __init__(self, actors: Actors, spec: WorkerSpec, plan: Plan, sequential: Executor) -> None:
        inner = f"{counted(plan.width, 'site')} at once" if plan.is_vectorised else "sequential"
        self.name = f"{counted(actors.limit, 'Ray worker')} with {actors.resources} each ({inner})"
        self.chunk = max(32, 2 * actors.limit) * BLOCK * plan.width  # actors idle at the end of each chunk
        self._actors, self._spec, self._plan, self._sequential = actors, spec, plan, sequential
        self._model: Model | None = None
        self._broadcast: Any = None
        self._numbers = itertools.count(1)
        self._running: dict[Any, _Call] = {}
        self._unconsumed: deque[_Call] = deque()
        self._group_s: dict[str, float] = {}

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """See ``Executor``. Closing the iterator early discards the pending jobs."""
        if model is None or not jobs or not is_portable(jobs[0]):
            yield from self._sequential.execute(jobs, model)
            return
        if model is not self._model:
            self._model = model
            self._broadcast = self._actors.ray.put(Broadcast(next(self._numbers), self._spec, self._plan, model))
        waiting = deque(groups(jobs, self._plan.width))
        self._actors.grow(len(waiting))
        self._unconsumed = unconsumed = deque[_Call]()
        while waiting or unconsumed:
            self._submit(waiting, model.layout.size_bytes)
            if unconsumed and (unconsumed[0].is_done or unconsumed[0].deaths == ATTEMPTS):
                yield from self._consume_call(model.layout.size_bytes)
                continue
            for status in self._actors.wait(list(self._running)):
                self._complete(status)

    def close(self) -> None:
        """Stop the actors."""
        self._actors.close()
        self._running.clear()
        self._unconsumed.clear()
        self._model = self._broadcast = None

    def _submit(self, waiting: deque[Sequence[SimulatedJob]], model_bytes: int) -> None:
        """Give each actor work, starting with the calls that must be repeated."""
        loads = Counter(call.actor for call in self._running.values())
        repeats = deque(call for call in self._unconsumed if call.actor is None and call.deaths < ATTEMPTS)
        ready = self._actors.ready
        for actor in [actor for load in range(CALLS_PER_ACTOR) for actor in ready if loads[actor] <= load]:
            if repeats:
                call = repeats.popleft()
            elif waiting and len(self._unconsumed) < UNCONSUMED_PER_ACTOR * len(ready):
                call = _Call([waiting.popleft() for _ in range(self._groups_per_call(waiting, model_bytes))])
                self._unconsumed.append(call)
            else:
                return
            by_value = [[job.by_value() for job in group] for group in call.groups]
            status, call.replies = actor.handle.execute.options(num_returns=2).remote(self._broadcast, by_value)
            call.actor, self._running[status] = actor, call

    def _groups_per_call(self, waiting: deque[Sequence[SimulatedJob]], model_bytes: int) -> int:
        group_s = self._group_s.get(waiting[0][0].request.phase, CALL_S)
        by_size = CALL_BYTES // max(1, model_bytes * self._plan.width)
        return max(1, min(int(CALL_S / group_s), by_size, -(-len(waiting) // len(self._actors.ready))))

    def _complete(self, reference: Any) -> None:
        """Handle a call that has returned or failed."""
        call = self._running.pop(reference)
        assert call.actor
        try:
            status: Status = self._actors.result(call.actor, reference)
        except ActorLostError:
            self._repeat_calls_of(call.actor)
            return
        call.is_done = True
        self._group_s[call.groups[0][0].request.phase] = max(1e-6, status.seconds / len(call.groups))
        for name, level, text in status.logs:
            logging.getLogger(name).log(level, "%s", text)

    def _consume_call(self, model_bytes: int) -> Iterator[Reply]:
        """Yield the replies of the first unconsumed call, unless they were lost with their node."""
        call = self._unconsumed[0]
        if call.actor is None:
            self._unconsumed.popleft()
            reason = f"its Ray worker died {ATTEMPTS} times, possibly because it ran out of memory"
            failure = Failure(code="site_lost", reason=reason)
            yield from (Reply(site=job.site.id, request=job.request, failure=failure) for job in call.groups[0])
            return
        call_bytes = max(1, model_bytes * sum(map(len, call.groups)))
        following = itertools.islice(self._unconsumed, max(1, PREFETCH_BYTES // call_bytes))
        if len(done := [other.replies for other in following if other.is_done]) > 1:
            self._actors.ray.wait(done, timeout=0)  # starts their transfer
        try:
            packed = self._actors.result(call.actor, call.replies)
        except ActorLostError:
            call.is_done = False
            self._repeat_calls_of(call.actor)
            return
        self._unconsumed.popleft()
        for reply in packed:
            yield reply.unpack()

    def _repeat_calls_of(self, dead: Actor) -> None:
        """Repeat a dead actor's unconsumed calls one group at a time, so that a fatal site fails no other group."""
        self._running = {status: call for status, call in self._running.items() if call.actor is not dead}
        calls = list(self._unconsumed)
        suspect = next((call for call in calls if call.actor is dead and not call.is_done), None)
        self._unconsumed.clear()
        for call in calls:
            deaths = call.deaths + (call is suspect and len(call.groups) == 1)
            self._unconsumed.extend([_Call([group], deaths) for group in call.groups] if call.actor is dead else [call])
