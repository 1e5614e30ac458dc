"""``fl sim run --dry-run``: validate a scenario, a run file or a Flower app without running it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fl import console
from fl.flower.strategy_factory import create_aggregator, preview_warnings
from fl.report.formatting import names
from fl.report.summary import group_by_message
from fl.runfile import options
from fl.runfile.ineffective_keys import with_task_directions
from fl.tasks import registry
from fl.tasks.user_code.outline import of_task
from simulations import checks, effects
from simulations.deployment_note import deployment_note
from simulations.engine import isolation
from simulations.inputs import Inputs
from simulations.sources import Source
from simulations.world.simulated import build


def check_scenario(source: Source) -> dict[str, Any]:
    """Validate every variant of a scenario, print their warnings, and return the facts of the run."""
    variants, lines = source.scenario.variants(), dict[str, list[str]]()
    effects.check_sweep(variants, source.directory)
    for variant in variants:
        scenario = variant.scenario.with_resolved_paths(source.directory)  # also checks the strategy
        task = registry.create(
            scenario.config.task["name"], options(scenario.config.task), search_path=source.directory
        )
        with isolation.of_run(scenario.run_config(), source.directory, task), isolation.trial(task):
            world, _ = build(scenario, task)
        aggregator = create_aggregator(scenario.config.strategy, source.directory)
        checks.check_site_count(scenario.config, aggregator, world.population.names)
        effects.check_strategy(scenario.config, task)
        with_task_directions(scenario.config, of_task(task))  # refuses a best_by without a direction
        notes = [effects.privacy_note(scenario), deployment_note(scenario, aggregator, len(world.population.names))]
        warnings = [*effects.warnings(scenario, task), *Inputs.of(scenario, task, source.directory).warnings]
        warnings += effects.about_sites(scenario, world)
        lines[variant.name] = [f"note: {note}" for note in notes if note]
        lines[variant.name] += [f"warning: {warning}" for warning in warnings]
    for group in group_by_message(lines):
        console.say(group.message + (f" (in {names(group.sites, 2)})" if len(group.sites) < len(lines) else ""))
    first = source.scenario.config
    preview_warnings(first, source.directory)
    sweep = {"runs": len(variants)} if len(variants) > 1 else {}
    if not (first.kind.has_rounds or first.kind.is_query):
        return {"task": first.task["name"], "sites": len(world.population.names)}
    sizes = {"sites": len(world.population.names), "rounds": first.run.rounds}
    return {"task": first.task["name"], "strategy": first.strategy["name"], **sizes, **sweep}


def check_app(directory: Path, changes: dict[str, Any]) -> dict[str, Any]:
    """Load a Flower app with these changes of its run config, and return its facts."""
    from simulations.engine.flower import project

    with project.loaded(directory, changes) as app:
        return {"app": directory.resolve().name, "keys of its run config": len(app.run_config)}
