"""Derive the runs of a comparison with baselines from one scenario, and refuse designs that would leak test data.

Every run is an ordinary scenario. The federated arm is the scenario itself. The local and pooled arms are federations
of one site (``population.pooled``), so they share its training loop, schedule and initial parameters.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from fl.config import unknown
from fl.data.holdout import DEFAULT_FRACTION, holdout_of
from fl.errors import ConfigError
from fl.report.scaling import scaling_warning
from fl.runfile.rules.evidence_rules import has_study_steps
from fl.tasks.base import Task, overrides
from fl.tasks.builtin.tabular_data import TabularData
from simulations import subsets
from simulations.engine import isolation
from simulations.engine.worker_spec import create_task
from simulations.scenario import Scenario, Variant

FEDERATED, POOLED, LOCAL = ARMS = ("federated", "pooled", "local")

Design = Literal["test set", "k-fold", "leave-one-site-out"]

DEFAULT_SEEDS = 5

MAX_SITES = 100
"""Every local model is tested at every site, so the work grows with the square of this number."""

FEDERATION_ONLY: Mapping[str, Any] = {
    "strategy": {"name": "fedavg"},
    "training.proximal_mu": 0.0,
    "round": {"min_online": 1},
    "devices": [],
    "links": [],
    "faults": {},
    "hostile": [],
    "journal": {"keep_models": 1},
    "engine": {"mode": "sequential"},
    "evaluation.cohort": 1.0,
    "evaluation.centre_every": 0,
}
"""The settings that reset what exists only between several sites; ``_baseline`` also removes the optional tables."""


@dataclasses.dataclass(frozen=True, slots=True)
class Trial:
    """One run of a comparison.

    Attributes:
        arm: ``federated``, ``pooled`` or ``local``.
        trained_at: The sites whose training examples it uses.
        tested_at: The sites at which its final model is tested.
        variant: Its name, seed and scenario.
    """

    arm: str
    trained_at: tuple[str, ...]
    tested_at: tuple[str, ...]
    variant: Variant


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The runs of a comparison.

    Attributes:
        scenario: The federated scenario, with its sites and its test set fixed for all seeds.
        task: Its task, without any standardisation that a run computes.
        search_path: Where a custom task's module is.
        design: The validation design.
        folds: The number of folds of ``k-fold``; otherwise 1.
        sites: The sites' names.
        seeds: The seeds.
        baseline_settings: The settings that apply only to the local and pooled arms.
        trials: The runs.
    """

    scenario: Scenario
    task: Task
    search_path: Path
    design: Design
    folds: int
    sites: tuple[str, ...]
    seeds: tuple[int, ...]
    baseline_settings: Mapping[str, Any]
    trials: tuple[Trial, ...] = ()

    def fold_scenarios(self) -> list[Scenario]:
        """Return the federated scenario of each fold."""
        if self.design != "k-fold":
            return [self.scenario]
        return [subsets.with_fold(self.scenario, fold, self.folds) for fold in range(self.folds)]


def plan(
    scenario: Scenario,
    *,
    search_path: Path,
    seeds: Sequence[int] | None = None,
    folds: int | None = None,
    leave_one_site_out: bool = False,
    arms: Sequence[str] = ARMS,
    baseline_settings: Mapping[str, Any] | None = None,
) -> Plan:
    """Return the runs for the arguments of ``compare_baselines``, which documents them.

    Raises:
        ConfigError: If an argument is invalid, or the design cannot keep test data out of training.
        TaskError: If the task's data cannot be assigned to the sites.
    """
    config, settings = scenario.config, dict(baseline_settings or {})
    if seeds is None:
        seeds = scenario.sweep.seeds or range(config.run.seed, config.run.seed + DEFAULT_SEEDS)
    if folds is None and config.holdout:
        folds = config.holdout.folds
    _check_arguments(seeds, arms, settings)
    if folds is not None and leave_one_site_out:
        raise ConfigError("k-fold and leave-one-site-out validation are mutually exclusive", hint="choose one")
    design: Design = "leave-one-site-out" if leave_one_site_out else "test set" if folds is None else "k-fold"
    scenario = scenario.unswept() if folds is None else subsets.with_fold(scenario.unswept(), 0, folds)
    task = create_task(scenario.run_config(), search_path)
    with isolation.of_run(scenario.run_config(), search_path, task), isolation.trial(task):
        scenario, sites = _with_fixed_data(scenario, task)
        _check_design(scenario, task, design)
    empty = Plan(
        scenario=scenario,
        task=task,
        search_path=search_path,
        design=design,
        folds=folds or 1,
        sites=sites,
        seeds=tuple(seeds),
        baseline_settings=settings,
    )
    return dataclasses.replace(empty, trials=tuple(_trials(empty, arms)))


def _check_arguments(seeds: Sequence[int], arms: Sequence[str], settings: Mapping[str, Any]) -> None:
    if not seeds or len(set(seeds)) < len(seeds):
        raise ConfigError("the seeds must be different, and there must be at least one", hint="--seeds 1-5")
    for arm in arms or [""]:
        if arm not in ARMS:
            raise unknown("arm", arm, ARMS)
    for key in settings:
        if key != "run.rounds" and not key.startswith("training."):
            raise ConfigError(
                f"{key} cannot differ between the federation and its baselines",
                hint="baselines can override only run.rounds and the keys of [training]; --set changes all arms",
            )


def _with_fixed_data(scenario: Scenario, task: Task) -> tuple[Scenario, tuple[str, ...]]:
    """Return the scenario in which no seed changes the sites' examples, and no statistic includes a test example."""
    config, population = scenario.config, scenario.create_population(task)
    if config.kind.has_estimates:
        raise ConfigError(
            f"the task {config.task['name']} is an analysis, whose federated result is already that of pooled data",
            hint="fl sim run fits it; population.include chooses the sites",
        )
    if not config.kind.has_rounds or scenario.population.pooled:
        cause = "population.pooled" if config.kind.has_rounds else f"[{config.kind.table}]"
        raise ConfigError(f"a run with {cause} trains no federation to compare", hint="leave it out")
    if has_study_steps(config.evaluation):
        raise ConfigError(
            "this comparison has no final test, threshold or external site",
            hint="add [baseline] and use fl sim run; --leave-one-site-out tests at each site in turn",
        )
    if scenario.population.examples or any("examples" in entry for entry in population.entries.values()):
        raise ConfigError(
            "with population.examples the sites' samples overlap, so one site would train on another's test examples",
            hint="partition the data with [split] instead",
        )
    if absent := next((name for name in config.round.sites if name not in population.names), None):
        raise unknown("site in round.sites", absent, list(population.names[:1000]))
    names = sorted(set(config.round.sites)) or population.names
    if not 2 <= len(names) <= MAX_SITES:
        raise ConfigError(
            f"a comparison with baselines needs 2 to {MAX_SITES} sites, but there are {len(names)}",
            hint="choose the sites in [population]",
        )
    settings: dict[str, Any] = {"population.seed": population.seed, "scenario.expect": {}, "round.sites": []}
    if (config.data or isinstance(task, TabularData)) and holdout_of(population.evaluation_split).is_default:
        if population.evaluation_split == "position":
            raise ConfigError(
                "with the split method position, the standardisation would include the test rows",
                hint="add a [holdout] table, and leave out evaluation.split",
            )
        settings["holdout.fraction"] = DEFAULT_FRACTION  # the same rows, but [data] then ignores the test rows
    scenario = subsets.with_sites(scenario, names) if config.round.sites else scenario
    return scenario.changed(settings), tuple(names)


def _check_design(scenario: Scenario, task: Task, design: Design) -> None:
    config = scenario.config
    if config.data and config.data.classes == "found":
        raise ConfigError(
            'data.classes = "found" would give the arms different classes', hint="list only the classes that occur"
        )
    has_centre = design == "test set" and getattr(task, "centre", None)
    has_outside_test = design == "leave-one-site-out" or has_centre
    if has_outside_test and isinstance(task, TabularData) and scaling_warning(config.to_dict(), is_tabular=True):
        raise ConfigError(
            f"{'task.centre' if has_centre else 'a held-out site'} would be standardised with its own test rows",
            hint='set data.scale = "all", which uses the training rows of the training sites',
        )
    if design == "leave-one-site-out" and (config.personalisation or _has_local_tensors(task)):
        raise ConfigError(
            "a held-out site does not train, so it has no personalised model to test",
            hint="use the test set or k-fold validation, or remove [personalisation] and local parameters",
        )


def _has_local_tensors(task: Task) -> bool:
    from fl.tasks.trainer.parameters import roles

    return overrides(task, "role") and "local" in roles(task, task.model()).values()


def _trials(empty: Plan, arms: Sequence[str]) -> Iterator[Trial]:
    sites, is_held_out = empty.sites, empty.design == "leave-one-site-out"
    safe = {
        site: site if re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", site) else f"_{number}"
        for number, site in enumerate(sites, start=1)
    }
    others = {site: tuple(name for name in sites if name != site) for site in sites}
    parts = (
        [(f"-without-{safe[site]}", others[site], (site,)) for site in sites] if is_held_out else [("", sites, sites)]
    )
    runs = [(arm, arm + suffix, trained, tested) for arm in (FEDERATED, POOLED) for suffix, trained, tested in parts]
    runs += [(LOCAL, f"{LOCAL}-{safe[site]}", (site,), others[site] if is_held_out else sites) for site in sites]
    for fold, scenario in enumerate(empty.fold_scenarios()):
        for arm, name, trained_at, tested_at in runs:
            if arm not in arms:
                continue
            label = f"{name}-fold-{fold}" if empty.design == "k-fold" else name
            run = scenario if arm == FEDERATED else _baseline(empty, scenario, len(trained_at))
            run = run if trained_at == sites else subsets.with_sites(run, trained_at)
            for seed in empty.seeds:
                seeded = run.changed({"run.seed": seed, "run.name": label})
                yield Trial(arm, trained_at, tested_at, Variant(f"{label}-seed-{seed}", label, {}, seed, seeded))


def _baseline(empty: Plan, scenario: Scenario, num_sites: int) -> Scenario:
    """Return the scenario in which the sites' training examples are trained on in one place."""
    config = scenario.config
    settings = {
        **FEDERATION_ONLY,
        "population.pooled": True,
        "run.rounds": config.run.rounds,  # its default depends on [privacy]
        "evaluation.sites_every": config.run.rounds if config.run.site_state else 0,  # confirms the last state
    }
    if scenario.engine.isolate_sites is not None:
        settings["engine.isolate_sites"] = scenario.engine.isolate_sites
    if config.training.max_batches:
        settings["training.max_batches"] = config.training.max_batches * num_sites
    if config.data:
        settings["data.cohort"] = 1.0
    if isinstance(empty.task, TabularData):  # the model keeps its statistics, and so applies them at other sites
        settings["data.scale"] = "all"
    plain = dataclasses.replace(config, personalisation=None, secagg=None, privacy=None)
    return dataclasses.replace(scenario, config=plain).changed(settings | dict(empty.baseline_settings))
