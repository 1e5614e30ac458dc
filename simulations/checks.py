"""Refuses a run that cannot be simulated as it is configured, before its journal exists."""

from __future__ import annotations

from collections.abc import Sequence

from fl.aggregation import cohort
from fl.errors import ConfigError
from fl.journal.checkpoint import BlockAggregator
from fl.runfile import RunConfig
from fl.runfile.rules import site_minimum
from fl.system.text import counted
from simulations.scenario import Scenario


def check_site_count(config: RunConfig, aggregator: BlockAggregator, names: Sequence[str]) -> None:
    """Raise a ``ConfigError`` if the strategy, ``[secagg]`` or ``[round]`` needs more sites than can take part.

    A centre waits for more, but none can join a simulation.
    """
    if not config.kind.has_rounds:
        return
    chosen = set(config.round.sites)
    available = len(chosen.intersection(names)) if chosen else len(names)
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
