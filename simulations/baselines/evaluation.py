"""Test the final models of a comparison's runs on the sites' test sets, each with the preprocessing it trained with."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from fl.arrays import F64, I64, ArrayFile, Arrays
from fl.errors import ConfigError, JournalError, RunError
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from fl.metrics import diagnostic, example_parts, pooled
from fl.system.files import write_atomic
from fl.tasks.base import Site, Task, overrides
from fl.tasks.builtin.tabular_data import TabularData
from fl.tasks.data import batches, class_counts, fingerprints
from fl.tasks.data.holdout_marks import require_applied
from fl.tasks.data.loading import loaders
from fl.tasks.interface import opt_in
from fl.tasks.interface.site import use_site
from fl.tasks.interface.trainer import Feature
from fl.tasks.personalisation.site import stored_model
from fl.tasks.trainer.loop import EvaluationResult, evaluate, evaluate_at_site
from fl.tasks.trainer.selection import trainer_of
from fl.tasks.weights.frozen import local_names
from fl.worker.state_versions import StateVersions
from fl.workflows import standardisation
from simulations import subsets
from simulations.baselines.plan import FEDERATED, LOCAL, Plan, Trial
from simulations.engine.site_stores import site_store
from simulations.engine.worker_spec import create_task

PERSONALISED = "personalised"
"""The arm in which each site tests its own personalised model from the federated run."""

CENTRE = "centre data"
"""The task's dataset at the centre, which is tested on like one more site but is not part of any total."""

DATA_FILE = "data.json"
"""The sizes and fingerprints of the sites' data when the first run in a directory started."""


@dataclasses.dataclass(frozen=True, slots=True)
class Tested(EvaluationResult):
    """An evaluation with its logits and classes, because any tests may be pooled, and their bins may be too coarse."""

    scores: list[tuple[F64, I64]] = dataclasses.field(default_factory=list, kw_only=True)


def local_arm(site: str) -> str:
    """Return the name of the arm of one site's local model."""
    return f"{LOCAL} {site}"


def arm_of(trial: Trial) -> str:
    """Return the arm under which a run's model is reported."""
    return local_arm(trial.trained_at[0]) if trial.arm == LOCAL else trial.arm


def check_data(plan: Plan, directory: Path) -> None:
    """Read every site's data before any training, and check that it is the data of the earlier runs in ``directory``.

    Raises:
        TaskError: If a site's data is invalid, or the task ignores the holdout or the folds.
        ConfigError: If there is no test example.
        JournalError: If the data has changed.
    """
    sizes: dict[str, dict[str, list[Any]]] = {}
    for scenario in plan.fold_scenarios():
        for site in subsets.sites(scenario, plan.task):
            with use_site(site), require_applied(plan.task, site), fingerprints.record() as recording:
                training = batches.count(loaders.read(plan.task, site), f"site {site.id}", "training")
                test_set = fingerprints.evaluation_data(plan.task, site)
                test = batches.count(test_set, f"site {site.id}", "evaluation", may_be_empty=True)
            sizes.setdefault(site.split, {})[site.id] = [training, test, recording.fingerprint]
    has_test_examples = any(size[1] for fold in sizes.values() for size in fold.values())
    if plan.design == "test set" and not has_test_examples and _centre_data(plan.task) is None:
        raise ConfigError("no site has a test example", hint="choose a test set in [holdout], or pass --folds 5")
    path, known = directory / DATA_FILE, {}
    with contextlib.suppress(OSError, ValueError):
        known = json.loads(path.read_text(encoding="utf-8"))
    for split, fold in sizes.items():
        if changed := next((site for site in fold if known.get(split, {}).get(site, fold[site]) != fold[site]), None):
            raise JournalError(
                f"the data of site {changed} has changed since the runs in {directory} started",
                hint="pass a new directory to --out",
            )
    directory.mkdir(parents=True, exist_ok=True)
    write_atomic(path, json.dumps(known | sizes))


def _centre_data(task: Task) -> Any:
    """Return the centre's test set; ``None`` if there is none, or if the task's trainer cannot evaluate on it."""
    if Feature.CENTRAL_DATA not in trainer_of(task).features:
        return None
    return loaders.centre_data(task)


def metric_names(plan: Plan) -> tuple[str, ...]:
    """Return the run file's ``evaluation.metrics``, and every built-in metric that suits the task."""
    asked, task = plan.scenario.config.evaluation.metrics or (), plan.task
    if Feature.POOLED_METRICS not in trainer_of(task).features:
        return asked
    if isinstance(task, TabularData) and not task.classes:
        return tuple(dict.fromkeys([*asked, *pooled.REGRESSION_METRICS]))
    if opt_in.uses(task, "evaluate") or not _is_classifier(task, next(subsets.sites(plan.scenario, task))):
        return asked
    # A custom task's own metric keeps its definition, even if it has the name of a built-in one.
    own_tables = {diagnostic.TABLE_OF.get(name) for name in asked} if overrides(task, "ratio_metrics") else set()
    added = [name for name, table in diagnostic.TABLE_OF.items() if table not in own_tables]
    return tuple(dict.fromkeys([*asked, *pooled.CLASSIFICATION_METRICS, *pooled.with_tables(added)]))


def _is_classifier(task: Task, site: Site) -> bool:

    with use_site(site), contextlib.suppress(Exception):  # a custom task that is no classifier may raise anything
        return bool(class_counts.count(task, loaders.head(loaders.read(task, site))))
    return False


def evaluate_trial(
    plan: Plan, trial: Trial, directory: Path, names: tuple[str, ...]
) -> Iterator[tuple[str, str, EvaluationResult]]:
    """Yield the arm, the test site and the result for each test of a completed run's final model.

    Raises:
        RunError: If a site has no personalised model.
        TaskError: If a site's test set is invalid.
    """
    scenario, state = trial.variant.scenario, load_state(directory)
    training = dataclasses.replace(scenario.config.training, metrics=names or None)
    everyone = subsets.with_sites(scenario, plan.sites)
    sites = subsets.sites(everyone, plan.task, all_rows=plan.design == "leave-one-site-out")
    is_federated = trial.arm == FEDERATED
    arm = arm_of(trial)
    owner = trial.trained_at[0] if len(trial.trained_at) == 1 else trial.arm  # the only site of a baseline
    with ArrayFile(model_path(directory, state.committed_rounds)) as file:
        task = create_task(scenario.config, plan.search_path, standardisation.of_model(file))
        shared = file.arrays()
        is_complete = not local_names(shared)

        def models(site: Site) -> Mapping[str, Arrays]:
            found: dict[str, Arrays] = {arm: shared} if is_complete else {}
            if not is_complete or scenario.config.personalisation:
                if (own := stored_model(site.state)) is None:
                    raise RunError(f"site {site.id} has no personalised model", hint="let every site take part")
                found[PERSONALISED if is_federated else arm] = own
            return found

        for site in sites:
            if site.id not in trial.tested_at:
                continue
            if scenario.config.uses_site_state:
                store = site_store(directory, site.id if is_federated else owner)
                site = dataclasses.replace(site, state=StateVersions(store, state.run_id).latest())
            for name, arrays in models(site).items():
                yield name, site.id, _with_scores(functools.partial(evaluate_at_site, task, arrays, site, training))
        if plan.design == "test set" and is_complete and (centre := _centre_data(task)) is not None:
            yield arm, CENTRE, _with_scores(functools.partial(evaluate, task, shared, centre, training))


def _with_scores(test: Callable[[], EvaluationResult]) -> Tested:
    with example_parts.collecting(wants_values=False) as examples:
        examples.wants_scores = True
        result = test()
    return Tested(result.num_examples, result.metrics, sums=result.sums, scores=examples.scores)
