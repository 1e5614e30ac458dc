"""Finds the keys of a scenario that have no effect in their context; see ``fl.runfile.ineffective_keys``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.config.fields import field_values
from fl.config.task_specs import spec_of
from fl.projects import plugins
from fl.runfile import RunConfig, ineffective_keys, privacy_defaults
from fl.runfile.ineffective_keys import Context, Rule
from fl.runfile.population import read_fleet
from fl.runfile.written import written_of
from fl.tasks.base import Task
from fl.tasks.registry import naming
from fl.tasks.user_code import outline
from simulations.scenario import Scenario, Variant
from simulations.world.simulated import SimulatedWorld

MAX_CHECKED_SITES = 10_000

SPLIT = "split.kind split.alpha split.labels_per_site split.exponent split.minimum"


def _split_rules() -> Iterator[Rule]:
    keys = {"dirichlet": "split.alpha", "label": "split.labels_per_site", "quantity": "split.exponent"}
    for chosen in ("iid", *keys):

        def applies(c: Context, chosen: str = chosen) -> object:
            return c["split.kind"] == chosen

        cause = "the split is IID" if chosen == "iid" else f'split.kind is "{chosen}"'
        for kind, key in keys.items():
            if kind != chosen:
                yield Rule(key, applies, cause, f'{key} needs split.kind = "{kind}"')


def _samples(c: Context) -> object:
    entries = read_fleet(Path(c["population.fleet"])).values() if c["population.fleet"] else ()
    return c["population.examples"] or any("examples" in entry for entry in entries)


RULES = (
    Rule("run.dataset", lambda c: True, "simulated sites have no named datasets", "population.data sets their data"),
    Rule(
        "round.deadline_s round.deadline_min_s round.deadline_max_s round.deadline_factor round.linger_s "
        "round.rejoin_s secagg.stage_deadline_s",
        lambda c: not c["is_timed"],
        "nothing takes time in this simulation",
        "add [[devices]] or [[links]]",
    ),
    Rule(
        "round.count_late",
        lambda c: not (c["is_timed"] or c["round.over_selection"]),
        "no update is late in this simulation",
        "add [[devices]] or [[links]]",
    ),
    Rule(
        "round.open_for_s",
        lambda c: not any(device.hours for device in c["devices"]),
        "no simulated site has a training window",
        "set devices.hours",
    ),
    # [population] and [split]
    Rule(
        "task.path",
        lambda c: (
            c.is_built_in
            and c["population.data"]
            and (c["task.classes"] or not spec_of(c["task"]).lists_classes_from_path)
        ),
        "population.data replaces the task's dataset",
    ),
    Rule(
        "population.sites",
        lambda c: c["population.fleet"] or c["population.data"] or c["population.column"],
        "population.fleet, population.data or population.column names the sites",
        "population.include chooses among them",
    ),
    Rule("population.sites", lambda c: c["task_sites"] not in (0, c["population.sites"]), "the task names its sites"),
    Rule(
        "population.seed",
        lambda c: not (c["split"] or c["task_split"] or c["devices"] or c["links"] or c["hostile"] or _samples(c)),
        "nothing is assigned to the sites at random",
        "add [split]",
    ),
    Rule(SPLIT, lambda c: c["population.data"], "each site has its own data in population.data"),
    Rule(SPLIT, _samples, "each site samples its own examples", "population.label_alpha makes them non-IID"),
    *_split_rules(),
    # [[devices]], [[links]] and [faults]
    Rule("devices.share", lambda c: len(c["entries"]) == 1 != c["devices.share"], "all sites get the only device"),
    Rule("links.share", lambda c: len(c["entries"]) == 1 != c["links.share"], "all sites get the only link"),
    Rule(
        "devices.utc_offset_h",
        lambda c: len(set(c["devices"].by_hour())) == 1,
        "the availability is the same in every hour",
    ),
    Rule(
        "faults.straggler_share faults.straggler_factor faults.jitter",
        lambda c: not c["devices"],
        "training takes no simulated time",
        "add [[devices]]",
    ),
    Rule(
        "faults.straggler_factor",
        lambda c: not c["faults.straggler_share"],
        "no site is a straggler",
        "set faults.straggler_share",
    ),
    # [[hostile]]
    Rule("hostile.factor", lambda c: c["hostile.kind"] in ("label_flip", "free_rider"), "this attack has no factor"),
    Rule("hostile.source", lambda c: c["hostile.kind"] != "label_flip", "only label_flip uses it"),
    Rule(
        "hostile.target",
        lambda c: (
            c["hostile.kind"] != "backdoor" and (c["hostile.kind"] != "label_flip" or c["hostile.source"] is None)
        ),
        "only backdoor, and label_flip with a source, use it",
    ),
    Rule("hostile.marked_share", lambda c: c["hostile.kind"] != "backdoor", "only backdoor uses it"),
    Rule(
        "hostile.from_round",
        lambda c: c["hostile.from_round"] > 1 and not c["hostile.changes_update"],
        "data is poisoned from the first round",
    ),
    Rule(
        "hostile.kind",
        lambda c: c["hostile.from_round"] > c["run.rounds"] and c["hostile.kind"] not in ("label_flip", "backdoor"),
        "the run ends before the attack starts",
        "lower hostile.from_round",
    ),
    # [engine]
    Rule(
        "engine.width engine.compile",
        lambda c: c.task.script_settings is not None,
        "a script is not vectorised",
    ),
    Rule(
        "engine.mode",
        lambda c: c["engine.mode"] in ("pool", "vectorised") and (c["privacy"] or c["round.work"] == "equal_time"),
        'with [privacy] or round.work = "equal_time", the sites run in this process',
    ),
    Rule(
        "engine.workers engine.width engine.compile",
        lambda c: c["privacy"] or c["analysis"] or c["round.work"] == "equal_time",
        'in an analysis, with [privacy] or with round.work = "equal_time", the sites run in this process',
    ),
    Rule(
        "engine.mode engine.width engine.compile",
        lambda c: c["engine.mode"] == "vectorised" and (c["secagg"] or c["round.encoding"] not in (None, "float32")),
        "masked and 16-bit updates are not vectorised",
    ),
    Rule(
        "engine.width engine.compile",
        lambda c: c["engine.mode"] in ("sequential", "pool"),
        'it needs engine.mode = "vectorised"',
    ),
    Rule(
        "engine.workers",
        lambda c: c["engine.mode"] == "sequential" and c["engine.workers"] > 1 and not c["is_on_ray"],
        'engine.mode is "sequential"',
    ),
    *ineffective_keys.RULES,
)

ALWAYS = {
    "population": "examples label_alpha fleet data column include pooled",
    "engine": "isolate_sites",
    "devices": "name samples_per_s watts availability hours",
    "links": "name down_mbit_s up_mbit_s latency_ms",
    "faults": "dropout crash",
    "hostile": "share",
    "scenario": "title description expect",
    "sweep": "seeds axes",
}


def warnings(scenario: Scenario, task: Task, *, is_on_ray: bool = False) -> list[str]:
    """Return all warnings about a scenario's settings and its task's class."""
    facts = {"task_sites": len(naming.site_names(task)), "task_split": getattr(task, "_held_split", None)}
    return _warnings(scenario, outline.of_task(task), facts | {"is_on_ray": is_on_ray})


def check_sweep(variants: Sequence[Variant], directory: Path, *, is_on_ray: bool = False) -> None:
    """Refuse a sweep over a key that has no effect. It reads the task's source, and imports nothing."""
    if not variants[0].settings:
        return
    found = []
    for variant in variants:
        scenario = variant.scenario.with_resolved_paths(directory)
        name = scenario.config.task["name"]
        task = outline.of_source(name, plugins.task_files(name, directory, scenario.config.code))
        # Only a task object shows whether it divides its data at random.
        tables = {"task_sites": 0, "task_split": ":" in name, "is_on_ray": is_on_ray}
        found.append((variant.settings, _warnings(scenario, task, tables)))
    ineffective_keys.check_sweep(found)


def _warnings(scenario: Scenario, task: outline.Outline, facts: Mapping[str, Any]) -> list[str]:
    tables = {**field_values(scenario), "is_timed": scenario.is_timed, **facts}
    return ineffective_keys.warnings(scenario.config, task, written_of(scenario.defaulted), tables=tables, rules=RULES)


def check_strategy(config: RunConfig, task: Task) -> None:
    """Refuse a strategy that the task's own ``fit`` would ignore."""
    ineffective_keys.check_strategy(config, outline.of_task(task))


def about_sites(scenario: Scenario, world: SimulatedWorld) -> list[str]:
    """Return the warnings about settings that apply to none of the simulated sites."""
    if len(world.population) > MAX_CHECKED_SITES:
        return []
    rounds, names = scenario.config.round, set(world.population.names)
    taking_part, causes = names.intersection(rounds.sites or names), {}
    if absent := [name for name in rounds.sites if name not in names]:
        causes[f"{absent[0]} in round.sites"] = "there is no such site; correct the name"
    if rounds.over_selection and type(rounds.cohort) is int and rounds.cohort >= len(taking_part):
        causes["round.over_selection"] = "all sites are selected anyway; lower round.cohort"
    for number, attack in enumerate(scenario.hostile):
        if not any(world.attackers.of(name) == attack for name in taking_part):
            causes[f"hostile.{number}"] = "no site was drawn for this attack; raise its share, or change the seed"
    return [f"{key}{ineffective_keys.NO_EFFECT}{cause}" for key, cause in causes.items()]


def privacy_note(scenario: Scenario) -> str | None:
    """Name the defaults that ``[privacy]`` selected."""
    return privacy_defaults.describe(scenario.config.to_dict(), written_of(scenario.defaulted))
