"""Refuses a run that cannot be simulated as it is configured, before its journal exists."""

from __future__ import annotations

from collections.abc import Sequence

from fl.aggregation import cohort
from fl.config import unknown
from fl.errors import ConfigError
from fl.journal.checkpoint import BlockAggregator
from fl.projects.script import is_script
from fl.runfile import RunConfig
from fl.runfile.rules import site_minimum
from fl.system.text import counted
from fl.tasks.base import Site, Task
from fl.tasks.interface.site import use_site
from fl.tasks.interface.trainer import Feature, features_of
from fl.tasks.trainer.selection import trainer_of
from simulations.engine import isolation
from simulations.engine.task_errors import as_failed_round
from simulations.scenario import Scenario
from simulations.world.simulated import SimulatedWorld


def check_site_count(config: RunConfig, aggregator: BlockAggregator, names: Sequence[str]) -> None:
    """Raise a ``ConfigError`` if the strategy, ``[secagg]`` or ``[round]`` needs more sites than can take part.

    A centre waits for more, but none can join a simulation.
    """
    if not config.kind.has_rounds:
        return
    chosen = set(config.round.sites)
    external = config.evaluation.external_sites or ()
    if absent := next((name for name in external if name not in names), None):
        raise unknown("site in evaluation.external_sites", absent, list(names[:1000]))
    available = len(chosen.intersection(names).difference(external)) if chosen else len(names) - len(external)
    add_sites = "name more existing sites in round.sites" if chosen else "simulate more sites"
    site_minimum.check(config, available, add_sites)
    minimum = aggregator.minimum_updates()
    if minimum > max(1, available):
        raise ConfigError(
            f"strategy {config.strategy['name']} with these options needs {counted(minimum, 'update')} in each round, "
            f"but only {counted(available, 'site')} can take part",
            hint=f'{add_sites}, or change [strategy]; "median" is robust with three sites',
            code="too_few_sites",
            key="strategy.name",
        )
    needed = cohort.min_sites_online(config.round, available)
    if needed > available:
        raise ConfigError(
            f"a round needs {counted(needed, 'site')}, but only {available} can take part",
            hint=f"{add_sites}, or lower round.quorum and round.min_online",
            code="too_few_sites",
        )


def check_script(scenario: Scenario, *, is_on_ray: bool) -> None:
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


def first_site_of(world: SimulatedWorld) -> Site:
    return world.population.site(world.population.names[0])


def check_trainer(config: RunConfig, task: Task, aggregator: BlockAggregator) -> None:
    """Refuse a run that needs a feature which the task's trainer lacks, also if only a later round does."""
    trainer = trainer_of(task)
    trainer.require(*features_of(config.training))
    if not config.kind.has_rounds:
        return
    if config.evaluation.centre_every:
        trainer.require(Feature.CENTRAL_DATA)
    if aggregator.site_options().get("proximal_mu", config.round.work == "equal_time"):
        trainer.require(Feature.PROXIMAL_TERM)


def check_personalisation(config: RunConfig, task: Task, world: SimulatedWorld) -> None:
    """Build a personalised run's initial model, which fails if the method does not suit the task."""
    if config.personalisation and config.kind.has_rounds:
        from fl.tasks.personalisation.site import initial_arrays

        with use_site(first_site_of(world)):
            initial_arrays(task, config.personalisation, config.run.seed)


def check_private_run(config: RunConfig, task: Task, world: SimulatedWorld, *, is_batched: bool, noise: bool) -> None:
    """Refuse a task that cannot train privately, and ``noise=False`` where each site adds its own noise."""
    from fl.tasks.per_example.preflight import check_task, rehearse

    assert config.privacy
    if is_script(config.task["name"]):
        with use_site(site := first_site_of(world)):
            trainer_of(task).private_names(site)
    elif config.kind.has_rounds:
        check_task(task, config.task, config.privacy.protects, config.privacy.terms(1).metrics)
        is_custom_task = ":" in config.task["name"]
        if is_custom_task:
            with isolation.trial(task), as_failed_round(is_batched=is_batched):
                rehearse(task, first_site_of(world), config.privacy.protects)
    if not (noise or is_batched):
        raise ConfigError(
            "the noise cannot be disabled, because this run needs individual site updates",
            hint="try it with fedavg or fedavgm",
        )
