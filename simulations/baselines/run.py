"""``compare_baselines``: train each site alone, the federation and the pooled data, and test them on the same data."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import console
from fl.data import data_warnings
from fl.errors import FLError, JournalError
from fl.report.formatting import names as listed
from fl.report.summary import group_by_message
from fl.runfile.ineffective_keys import NO_EFFECT
from fl.system.gpu import nvml_check
from fl.tasks.trainer.loop import EvaluationResult
from simulations.engine import isolation
from simulations.engine.ray.connection import RayOptions
from simulations.outcome import Outcome
from simulations.scenario import Scenario

if TYPE_CHECKING:
    from simulations.baselines.plan import Plan
    from simulations.baselines.results import Baselines
    from simulations.sweep.pool import Failed

RUNS = "runs"
"""The subdirectory with one journal per run, which ``fl sim report`` reads as a sweep."""


@nvml_check.enabled()
def compare_baselines(
    scenario: Scenario,
    directory: Path | str,
    *,
    seeds: Sequence[int] | None = None,
    folds: int | None = None,
    leave_one_site_out: bool = False,
    arms: Sequence[str] = ("federated", "pooled", "local"),
    baseline_settings: Mapping[str, Any] | None = None,
    metric: str | None = None,
    search_path: Path | str | None = None,
    jobs: int | None = None,
    ray: RayOptions | None = None,
    quiet: bool = True,
) -> Baselines:
    """Train each site alone, the federation and the pooled data, and test all of them on the same examples.

    The runs execute in new processes, so a script must call this under ``if __name__ == "__main__":``. A failed run
    does not stop the others; ``Baselines.failed`` names it.

    Args:
        scenario: The federation. Its sweep's axes and its expectations are ignored.
        directory: Receives ``baselines.html``, ``.csv`` and ``.json``, and the journals in ``runs``. Completed runs
            in it are skipped, and unfinished ones are resumed.
        seeds: By default ``sweep.seeds``, or else five seeds from ``run.seed``.
        folds: Cross-validate with this number of folds, instead of using the test set; by default ``holdout.folds``.
        leave_one_site_out: Test at each site in turn, with models that have used none of its data.
        arms: The arms to train.
        baseline_settings: Dotted keys of ``[training]``, or ``run.rounds``, for the local and pooled arms only.
        metric: The metric that the page shows first; by default the first that ``[evaluation]`` names.
        search_path: Where to look for a custom task or strategy; by default the working directory.
        jobs: The number of parallel runs; by default one per CPU core.
        ray: Distribute the runs over a Ray cluster.
        quiet: Whether to print no progress.

    Raises:
        ConfigError: If an argument is invalid, or the design cannot keep test data out of training.
        TaskError: If a site's data is invalid.
        JournalError: If the directory has runs with other settings or other data.

    Example:
        >>> result = compare_baselines(Scenario.from_file(Path("run.toml")), Path("out"))      # doctest: +SKIP
        >>> difference = result.differences["federated", "pooled"]                              # doctest: +SKIP
        >>> difference.get("all rows").get("accuracy").interval                                 # doctest: +SKIP
    """
    from simulations.baselines import evaluation, report
    from simulations.baselines.plan import plan
    from simulations.sweep import run_variants

    directory = Path(directory)
    search_path = None if search_path is None else Path(search_path)
    if directory.exists() and not directory.is_dir():
        raise JournalError(f"{directory} is not a directory", hint="pass a new directory to --out")
    planned = plan(
        scenario,
        search_path=search_path or Path.cwd(),
        seeds=seeds,
        folds=folds,
        leave_one_site_out=leave_one_site_out,
        arms=arms,
        baseline_settings=baseline_settings,
    )
    isolated = partial(isolation.of_run, planned.scenario.run_config(), planned.search_path, planned.task)
    with data_warnings.collect(), isolated(), isolation.trial(planned.task):  # the runs report the same warnings
        evaluation.check_data(planned, directory)
    variants = [trial.variant for trial in planned.trials]
    outcomes = run_variants(variants, directory / RUNS, planned.search_path, jobs=jobs, ray=ray, quiet=quiet)
    if not quiet:
        console.say("testing the final models")
    with data_warnings.collect() as found, isolated():
        result = _test(planned, directory, outcomes)
    new = [warning.message for warning in found if not any(warning.public in line for line in result.warnings)]
    result = dataclasses.replace(result, warnings=(*result.warnings, *new))
    report.write(result, planned.scenario, metric)
    return result


def _test(plan: Plan, directory: Path, outcomes: Mapping[str, Outcome | Failed]) -> Baselines:
    """Test the completed runs. An arm with a failed run is dropped, because its other seeds are a biased sample."""
    from simulations.baselines import evaluation, notes, results
    from simulations.baselines.plan import FEDERATED

    names = evaluation.metric_names(plan)
    tests: dict[str, dict[int, dict[str, list[EvaluationResult]]]] = defaultdict(
        lambda: defaultdict(lambda: defaultdict(list))
    )
    failed, warnings, incomplete = dict[str, str](), dict[str, list[str]](), set[str]()
    for trial in plan.trials:
        name, outcome = trial.variant.name, outcomes[trial.variant.name]
        if isinstance(outcome, Outcome):
            # The plan fixes the population's seed, and turns evaluation and the federation off in the other arms.
            own_effect = f"population.seed{NO_EFFECT}" if trial.arm == FEDERATED else NO_EFFECT
            warnings[name] = [line for line in outcome.summary.warning_lines() if own_effect not in line]
            try:
                with isolation.trial(plan.task):  # a cached test set must not reach another fold
                    for arm, site, tested in evaluation.evaluate_trial(plan, trial, outcome.directory, names):
                        tests[arm][trial.variant.seed][site].append(tested)
                continue
            except FLError as err:
                message, hint = err.message, err.hint
        else:
            message, hint = outcome.message, outcome.hint
        failed[name] = f"{message} ({hint})" if hint else message
        incomplete |= {FEDERATED, evaluation.PERSONALISED} if trial.arm == FEDERATED else {evaluation.arm_of(trial)}
    complete = {
        arm: {seed: dict(by_site) for seed, by_site in by_seed.items()}
        for arm, by_seed in tests.items()
        if arm not in incomplete
    }
    result = results.combine(plan, directory, complete, names)
    lines: dict[str, str] = {}
    for group in group_by_message(warnings):  # a local run repeats the federation's warning, for its own site only
        lines.setdefault(group.message.split(": ", 1)[-1], f"{listed(group.sites, 2)}: {group.message}")
    return dataclasses.replace(result, notes=notes.notes(plan, result), warnings=tuple(lines.values()), failed=failed)
