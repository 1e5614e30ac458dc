"""``simulate``: run a scenario on the deployed round engine with simulated sites. Called by ``fl sim`` and users.

>>> fl.simulate("run.toml", rounds=20).metrics  # doctest: +SKIP
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.aggregation.encoding import bytes_per_parameter, encoding_of
from fl.errors import ConfigError, TooFewSitesError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.event_log import EVENTS, Journal, load_config, load_state
from fl.journal.state import RunState
from fl.policy.owner_policy import OPEN
from fl.projects.script import is_script
from fl.queries.evaluation import SelfEvaluating
from fl.runfile import RunConfig, defaults
from fl.runfile.population import PopulationConfig
from fl.runfile.raw_tables import plain
from fl.runfile.written import written_of
from fl.system.gpu import nvml_check
from fl.system.installation.extras import import_torch
from fl.tasks.base import Site, Task
from fl.tasks.interface.site_hooks import around_sites
from fl.tasks.registry.naming import MEMORY
from fl.tasks.user_code.outline import of_task
from fl.worker.worker import Worker
from fl.workflows.central_evaluation import centre_evaluation
from fl.workflows.kinds import engine_for
from fl.workflows.training import Engine
from simulations import arguments, checks, effects, interruption, more_rounds, progress_line
from simulations.deployment_note import deployment_note
from simulations.engine import isolation
from simulations.engine.choose import choose, recorded, write
from simulations.engine.config import EngineConfig
from simulations.engine.equivalence import WRITERS
from simulations.engine.executors import ExecutorFactory
from simulations.engine.loaded_sites import LoadedSites
from simulations.engine.log_filter import deduplicated_logs
from simulations.engine.ray.connection import RayOptions
from simulations.engine.sequential import Sequential
from simulations.engine.site_stores import SiteStores
from simulations.engine.work import Executor, Model, SimulatedJob
from simulations.engine.worker_spec import WorkerSpec, create_task
from simulations.inputs import Inputs
from simulations.journals import differs_only_in_rounds, open_journal, report_warnings, resumes_at_s
from simulations.outcome import SimulatedRun
from simulations.progress_line import Progress, ProgressReporter
from simulations.scenario import Scenario, with_stored_keys
from simulations.world.attacks import PoisonedTask
from simulations.world.clock import NO_DEADLINE_S, VirtualTime
from simulations.world.downloads import ThinDownloads
from simulations.world.pooled import PooledTask
from simulations.world.port import SimulatedSites
from simulations.world.simulated import SimulatedWorld, build

if TYPE_CHECKING:
    from fl.aggregation.secure import Credentials
    from fl.worker.secagg import SecureSite
    from fl.workflows.engine import BaseEngine
    from simulations.engine.ray.actors import Actors


_log = logging.getLogger(__name__)

SHARED_ITERATOR = (
    "simulated sites share the iterator {}, unlike deployed ones; if training depends on it, use site.state"
)


class _Default(int):
    """A default value, which is distinguishable from the same number given by the caller."""


_DEFAULT_SITES = _Default(arguments.DEFAULT_SITES)


@interruption.quiet
@nvml_check.enabled()
def simulate(
    what: Task | type[Task] | Path | str | Mapping[str, Any] | Scenario | RunConfig,
    directory: Path | str | None = None,
    *,
    version: int | None = None,
    rounds: int | None = None,
    overrides: Mapping[str, Any] | None = None,
    sites: int = _DEFAULT_SITES,
    data: Path | str | None = None,
    search_path: Path | str | None = None,
    exact: bool = False,
    progress: Callable[[Progress], None] | None = None,
    noise: bool = True,
    ray_address: str | None = None,
    ray_gpus: float | None = None,
) -> SimulatedRun:
    """Simulate a task, a run file or a scenario in this process, or resume it from its journal.

    The round engine, strategies, secure aggregation and journal are those of a deployed run. Only the sites are
    simulated: their data, timing and faults.

    Args:
        what: A task or its class; the path of a run file, or a built-in scenario's name; a dictionary of a run file's
            tables, whose ``task`` may be a task; a ``Scenario``; or a ``RunConfig``.
        directory: The journal directory. It is created if it does not exist, and resumed if it does. By default it is
            temporary, and deleted when Python exits.
        version: Has no effect.
        rounds: Overrides ``run.rounds``. If the run in ``directory`` has fewer, it continues up to this number.
        overrides: Values by dotted key, as for ``--set``: ``{"secagg": {}, "training.batch_size": 8}``.
        sites: The number of sites. By default ``population.sites``; 3 for a ``RunConfig``, and for a task that does
            not hold each site's data.
        data: A directory with one data directory per site, named after the site. By default a scenario's
            ``population.data``; without it, each site gets a partition of the task's dataset.
        search_path: Where to look for a task or a strategy that is named by an import path. It is also the base of
            the relative paths in a run file or a dictionary.
        exact: Give results that are bit-identical to deployed sites with the same kind of CPU.
        progress: Called after each round, or after each sum of an analysis. By default a notebook shows a line.
        noise: If false, a run with ``[privacy]`` takes the same steps without noise, and so without any privacy. Use
            it to measure the utility cost of the noise.
        ray_address: Train the sites on a Ray cluster: ``HOST:6379``, ``ray://HOST:10001``, ``auto`` or ``local``. The
            result is that of the same ``engine.mode`` on one machine. Every node needs the data at the same path.
        ray_gpus: GPUs per Ray worker: 0, 1 or a fraction. By default it follows from ``training.device``.

    Returns:
        The run's final state, with ``metrics``, ``history()``, ``model()`` and ``export()``. Its ``warnings``, which
        include the sites' warnings, name settings without effect, and sites whose training or evaluation failed.

    Raises:
        ConfigError: If the scenario cannot be simulated.
        JournalError: If the directory holds a run with other settings, code or data, or cannot take more rounds.
        KeyboardInterrupt: After Ctrl-C; ``fl.simulation.interrupted_run()`` then returns the finished rounds.
        UnreachableError: If the Ray cluster cannot be reached, or has no free resources.
        TooFewSitesError: With the task's exception, if it raised at too many sites.
        FLError: As ``Engine.run`` does.
    """
    ray = RayOptions.of(ray_address, ray_gpus)
    if not isinstance(overrides, Mapping | None):
        raise ConfigError(f"overrides is {overrides!r}, must be a dictionary", hint='{"training.batch_size": 8}')
    changes = dict(overrides or {})
    if rounds is not None:
        changes["run.rounds"] = rounds
    if version is not None:
        changes["version"] = version
    num_sites = None if sites is _DEFAULT_SITES else sites
    search_path = Path(search_path) if search_path else None
    if directory is not None:
        more_rounds.recover(Path(directory))
    scenario, config, search_path = _load_scenario(what, changes, num_sites, data, search_path)
    directory = arguments.temporary_directory() if directory is None else Path(directory)
    if (stored := scenario.as_stored_in(directory)) is not scenario:
        _log.warning("note: the run in %s keeps its stored keys, which differ from the defaults", directory)
        scenario, config = stored, stored.run_config()
    if config.kind.runs_task_at_centre and ray:
        raise ConfigError(
            f"{config.kind.noun} is simulated in this process, not on Ray", hint="leave --ray-address out"
        )

    if config.code and config.code.work_directory and (ray or config.task["name"].startswith(MEMORY)):
        raise ConfigError(
            "code.work_directory needs a task in a module, and sites on this computer",
            hint="define the task in a file, and leave --ray-address out",
            code="conflict",
        )
    if is_script(config.task["name"]):
        checks.check_script(scenario, is_on_ray=bool(ray))

    own_task = create_task(config, search_path)
    with isolation.of_run(config, search_path, own_task):
        return _run(
            scenario, config, own_task, directory, search_path, exact=exact, progress=progress, noise=noise, ray=ray
        )


def _run(
    scenario: Scenario,
    config: RunConfig,
    own_task: Task,
    directory: Path,
    search_path: Path | None,
    *,
    exact: bool,
    progress: Callable[[Progress], None] | None,
    noise: bool,
    ray: RayOptions | None,
) -> SimulatedRun:
    """Check a loaded scenario, and run or resume it; see ``simulate``."""
    # These checks precede the journal, so that a refused run leaves none.
    world, site_task = _build_world(scenario, config, own_task, search_path)
    site_names = world.population.names
    if not (isinstance(site_task.task, SelfEvaluating) or is_script(config.task["name"])):
        import_torch()  # slow, so only after the scenario has been validated
    aggregator = create_aggregator(config.strategy, search_path)
    checks.check_trainer(config, site_task.task, aggregator)
    checks.check_personalisation(config, site_task.task, world)
    worker_type = _worker_type(config)
    is_batched = False
    if config.privacy and (config.kind.has_rounds or config.kind.is_query):
        from simulations.privacy import private_cohort

        is_batched = private_cohort.is_one_batch(scenario, aggregator, is_timed=world.is_timed, exact=exact)
        checks.check_private_run(config, site_task.task, world, is_batched=is_batched, noise=noise)
    checks.check_site_count(config, aggregator, site_names)
    if not (directory / EVENTS).exists():  # an interrupted run continues
        effects.check_strategy(config, own_task)

    inputs = Inputs.of(scenario, own_task, search_path, noise=noise)
    warnings = [*effects.warnings(scenario, own_task, is_on_ray=bool(ray)), *inputs.warnings]
    warnings += effects.about_sites(scenario, world)
    if (variables := isolation.site_variables()) and variables.iterator and len(site_names) > 1:
        warnings.append(SHARED_ITERATOR.format(variables.iterator))
    for note in filter(None, [effects.privacy_note(scenario), deployment_note(scenario, aggregator, len(site_names))]):
        _log.warning("note: %s", note)  # Python shows no lower level by default
    result_of = partial(_result, directory, config, own_task, search_path)

    with contextlib.ExitStack() as stack:
        stack.enter_context(deduplicated_logs())
        actors = None
        if ray:
            from simulations.engine.ray.executor import site_actors

            actors = stack.enter_context(site_actors(ray, scenario, site_task.spec, len(world.population)))

        if differs_only_in_rounds(directory, config):
            attribute = more_rounds.find_length_attribute(own_task, world.site(site_names[0]), search_path)
            warnings += more_rounds.extend(
                directory, config, inputs, length_attribute=attribute, is_timed=world.is_timed
            )
        virtual = VirtualTime(resumes_at_s(directory)) if world.is_timed else None
        journal = stack.enter_context(open_journal(directory, config, virtual, own_task))
        config = with_stored_keys(config, RunConfig.from_dict(load_config(directory)))
        report_warnings(journal, inputs, warnings)
        stack.enter_context(isolation.retained_in(directory))
        if journal.state.status != "completed":
            first_site = site_task.spec.pooled[0] if site_task.spec.pooled else checks.first_site_of(world)
            inputs.reading.share_caches(own_task, first_site)
            if ":" in config.task["name"]:
                stack.callback(inputs.record_added_files, directory, scenario, own_task)
        stack.enter_context(_keeping_finished_rounds(directory, result_of))
        _attach_progress(journal, config, progress, virtual, stack)

        credentials, secure_sites = create_keys(config, site_names, stack)
        executors = _Executors(
            scenario=scenario,
            config=config,
            journal=journal,
            directory=directory,
            site_task=site_task,
            secure_sites=secure_sites,
            sequential=_sequential_executor(config, site_task, worker_type, secure_sites, stack),
            actors=actors,
            is_exact=exact,
        )
        port = executors.connect(world, virtual)
        stack.callback(port.close)

        engine = engine_for(config.kind)(
            journal,
            config if virtual else _without_deadlines(config),
            port,
            aggregator,
            evaluate_centre=centre_evaluation(config, site_task.task),
            credentials=credentials,
        )
        outline = of_task(own_task)
        engine.exchange.metric_names = outline.metric_names
        engine.calls_pooled = outline.calls_pooled
        if is_batched and isinstance(engine, Engine):
            cohort = private_cohort.BatchedCohort(engine, lambda: site_task.task, world, noise=noise)
            engine.collect = cohort
            executors.batched_cohort = cohort
        shares_process = ":" in config.task["name"] and not is_script(config.task["name"])
        if shares_process and config.kind.has_rounds and len(site_names) > 1:
            stack.enter_context(_watching_shared_files(own_task, search_path, engine))
        state = _run_engine(engine, port, config.round.sites or site_names)
        return result_of(state)


def _load_scenario(
    what: Task | type[Task] | Path | str | Mapping[str, Any] | Scenario | RunConfig,
    changes: dict[str, Any],
    num_sites: int | None,
    data: Path | str | None,
    search_path: Path | None,
) -> tuple[Scenario, RunConfig, Path | None]:
    """Return the scenario that the arguments of ``simulate`` describe, its run's configuration, and its search path."""
    if isinstance(what, Scenario | RunConfig):
        scenario = _scenario_of(what, num_sites, Path(data) if data else None)
        if changes:
            scenario = scenario.changed(plain(changes))
        if scenario.engine.isolate_sites and (folder := scenario.population.data) and not Path(folder).is_absolute():
            scenario = scenario.changed({"population.data": str(Path(folder).resolve())})
        scenario = scenario._with_converted_model()
    else:
        population: dict[str, Any] = {}
        if num_sites is not None:
            population["population.sites"] = num_sites
        if data:
            population["population.data"] = Path(data).absolute()
        scenario, search_path = arguments.load(what, changes | population, search_path)
    config = scenario.run_config()
    if isinstance(what, RunConfig) and not changes and what.run.initial_model == config.run.initial_model:
        config = what
    return scenario, config, search_path


@dataclasses.dataclass(slots=True)
class _SiteTask:
    """The task that the sites run, and its description for other processes. ``amend`` replaces both during a run."""

    task: Task
    spec: WorkerSpec

    def amend(self, agreed: Mapping[str, Any]) -> None:
        """See ``fl.protocol.port.Amendable``."""
        self.spec = dataclasses.replace(self.spec, agreed=agreed)
        self.task = self.spec.create_task()
        isolation.follow(self.task.inner if isinstance(self.task, PoisonedTask | PooledTask) else self.task)


def _build_world(
    scenario: Scenario, config: RunConfig, own_task: Task, search_path: Path | None
) -> tuple[SimulatedWorld, _SiteTask]:
    """Return the simulated sites and their task, which wraps the user's if they poison or pool their data."""
    with isolation.trial(own_task):
        world, task = build(scenario, own_task)
    pooled = task.members if isinstance(task, PooledTask) else ()
    spec = WorkerSpec(config, search_path, world.attackers, pooled=pooled)
    return world, _SiteTask(task, spec)


def _watching_shared_files(
    task: Task, search_path: Path | None, engine: BaseEngine
) -> contextlib.AbstractContextManager[None]:
    """Files are watched only if the task's code may write any, because other programs write to these directories."""
    from simulations.engine.shared_files import SharedFilesWatch
    from simulations.engine.variables import Variables

    if not Variables(task).names & WRITERS:
        return contextlib.nullcontext()
    folders = {Path.cwd(), search_path or Path.cwd()}
    return around_sites(SharedFilesWatch(folders, engine.exchange.warn, refuses=bool(isolation.site_variables())))


def _worker_type(config: RunConfig) -> type[Worker]:
    if not config.privacy:
        return Worker
    from simulations.privacy.seeded_worker import SeededWorker

    return SeededWorker


def _attach_progress(
    journal: Journal,
    config: RunConfig,
    progress: Callable[[Progress], None] | None,
    virtual: VirtualTime | None,
    stack: contextlib.ExitStack,
) -> None:
    """Report the run's progress to the caller's function, or else to a notebook."""
    has_steps = config.kind.has_rounds or config.kind.step == "sum"
    if progress is None and has_steps and journal.state.status != "completed" and progress_line.is_notebook():
        progress = stack.enter_context(progress_line.in_notebook(config.run.name))
    if progress:
        journal.listener = ProgressReporter(journal, progress, virtual)


def _sequential_executor(
    config: RunConfig,
    site_task: _SiteTask,
    worker_type: type[Worker],
    secure_sites: Mapping[str, SecureSite],
    stack: contextlib.ExitStack,
) -> Sequential:
    """Return the executor that runs each site's request pipeline in this process."""
    ledgers = Path(stack.enter_context(tempfile.TemporaryDirectory())) if config.privacy else None

    def worker_of(site: Site) -> Worker:
        home = ledgers / site.id if ledgers else None
        if home:
            home.mkdir(exist_ok=True)
        secure = secure_sites.get(site.id)
        return worker_type(site_task.task, config.training, site, secure, home=home, policy=OPEN)

    if not config.secagg:
        return Sequential(worker_of, LoadedSites.of(config))
    from simulations.engine.secure import ParallelStages

    return ParallelStages(worker_of, LoadedSites.of(config))


@dataclasses.dataclass(slots=True, kw_only=True)
class _Executors:
    """Chooses how the sites train. The choice needs a round's jobs and model, so ``SimulatedSites`` calls back."""

    scenario: Scenario
    config: RunConfig
    journal: Journal
    directory: Path
    site_task: _SiteTask
    secure_sites: Mapping[str, SecureSite]
    sequential: Sequential
    actors: Actors | None
    is_exact: bool
    batched_cohort: Executor | None = None
    """The fast path of a private run. It is set later, because it needs the engine."""

    def connect(self, world: SimulatedWorld, virtual: VirtualTime | None) -> SimulatedSites:
        """Return the engine's transport to the simulated sites."""
        config = self.config
        return SimulatedSites(
            world,
            self.sequential,
            self._choose_secure if config.secagg and not config.privacy else self._choose,
            virtual,
            count_late=bool(config.round.count_late),
            amend=self.site_task.amend,
            item_bytes=partial(bytes_per_parameter, config, self.journal),
            downloads=ThinDownloads(self.journal) if encoding_of(config) == "thin" else None,
            stores=SiteStores.of(config, self.journal, self.directory),
        )

    def _choose(self, jobs: Sequence[SimulatedJob], model: Model) -> Executor:
        config = self.config
        # A privacy ledger is not copied to other processes, and equal_time measures the sites in this one.
        if config.privacy or config.kind.runs_task_at_centre or config.round.work == "equal_time":
            return self.batched_cohort or self.sequential
        if scripts := isolation.script_sites():
            from simulations.engine import script_executor

            return script_executor.create(scripts, self.sequential, self.scenario.engine)
        jobs_left = (config.run.rounds - self.journal.state.committed_rounds) * len(jobs)
        factory = ExecutorFactory(self.site_task.task, config.training, self.sequential, model.layout)
        settings = recorded(self.directory, self.scenario.engine)
        is_encoded = bool(config.secagg or encoding_of(config))
        if is_encoded and settings.mode == "vectorised":  # only a site's own pipeline masks and rounds updates
            settings = dataclasses.replace(settings, mode="sequential")
        is_exact = self.is_exact or is_encoded
        if self.actors is None:
            executor, choice = choose(settings, factory, jobs, model, left=jobs_left, exact=is_exact)
        else:
            from simulations.engine.ray.executor import choose_on_ray

            executor, choice = choose_on_ray(
                self.actors, self.site_task.spec, settings, factory, jobs, model, left=jobs_left, exact=is_exact
            )
        write(self.directory, choice)
        return executor

    def _choose_secure(self, jobs: Sequence[SimulatedJob], model: Model) -> Executor:
        from simulations.engine.secure import SecureExecutor

        return SecureExecutor(self.sequential, self._choose, self.secure_sites)


def _run_engine(engine: BaseEngine, port: SimulatedSites, site_names: Sequence[str]) -> RunState:
    """Run the engine. If too few sites answer, explain that with the task's exception."""
    engine.exchange.is_retry_futile = lambda: port.errors.all_raised(site_names)
    try:
        return engine.run()
    except TooFewSitesError as err:
        if err.hint:
            err.hint = err.hint.replace("fl run resume", "fl sim run JOURNAL")
        is_in_round = bool(engine.state.round(engine.state.committed_rounds + 1).opened)
        port.errors.explain(err, site_names, is_in_round=is_in_round)
        raise


def _result(directory: Path, config: RunConfig, task: Task, search_path: Path | None, state: RunState) -> SimulatedRun:
    result = SimulatedRun.in_directory(state, directory)
    # Only a task that cannot be created again is kept, because a task may hold caches and open files.
    if config.task["name"].startswith(MEMORY):
        result._keep(task)
    else:
        result._task = partial(create_task, config, search_path)
    return result


@contextlib.contextmanager
def _keeping_finished_rounds(directory: Path, result_of: Callable[[RunState], SimulatedRun]) -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt as interrupt:
        state = load_state(directory)  # the state in memory may have been interrupted within an event
        if state.committed_rounds:
            interruption.attach(interrupt, result_of(state))
        raise


def _scenario_of(what: Scenario | RunConfig, sites: int | None, data: Path | None) -> Scenario:
    """Apply the arguments of ``simulate``. A run file gets the sites of a local federation."""
    if isinstance(what, Scenario):
        given = {"population.sites": sites, "population.data": str(data) if data else None}
        changes = {key: value for key, value in given.items() if value is not None}
        return what.changed(changes) if changes else what
    population = PopulationConfig(data=str(data)) if data else PopulationConfig(sites=int(_DEFAULT_SITES))
    population = population if sites is None else dataclasses.replace(population, sites=sites)
    engine = EngineConfig(**defaults.engine_defaults(what.task))
    written = written_of(what)
    config = what.as_new_run() if written is None else what
    scenario = Scenario(config=config, population=population, engine=engine)
    return scenario.with_unset([*defaults.unset_keys(what.to_dict(), written), "engine.isolate_sites"], written)


def create_keys(
    config: RunConfig, names: Sequence[str], stack: contextlib.ExitStack
) -> tuple[Credentials | None, Mapping[str, SecureSite]]:
    """Create the server's and sites' credentials if the run uses secure aggregation."""
    if not config.secagg:
        return None, {}
    from simulations.engine import secure  # imports cryptography, which other runs do not need

    directory = Path(stack.enter_context(secure.key_directory(len(names))))
    return secure.secure_federation(directory, list(names), has_public_rounding=True)


def _without_deadlines(config: RunConfig) -> RunConfig:
    """Disable deadlines for runs without simulated time, so that results do not depend on this machine's speed."""
    rounds = dataclasses.replace(config.round, deadline_s=NO_DEADLINE_S, linger_s=None)
    secagg = config.secagg and dataclasses.replace(config.secagg, stage_deadline_s=NO_DEADLINE_S)
    return dataclasses.replace(config, round=rounds, secagg=secagg)
