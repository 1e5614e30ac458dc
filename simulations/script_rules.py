"""Refuses the settings of a simulation that a script cannot follow."""

from __future__ import annotations

from fl.errors import ConfigError
from simulations.scenario import Scenario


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
