"""Combine the tests of a comparison into metrics for each arm, test set and seed, and into paired differences.

Metrics that are not means are computed from the sums of ``fl.metrics.pooled``. The AUROC over all rows is therefore
that of the rows together, and in cross-validation that of all out-of-fold predictions, not a mean of AUROCs.
"""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.metrics import combining, pooled, ranking, weighted_mean
from fl.metrics.diagnostic import Tables
from fl.tasks.builtin.tabular_data import TabularData
from fl.tasks.trainer.loop import EvaluationResult
from simulations.baselines.evaluation import CENTRE, PERSONALISED, Tested, local_arm
from simulations.baselines.intervals import CONFIDENCE, Estimate
from simulations.baselines.plan import FEDERATED, POOLED, Design, Plan

ALL_ROWS, SITE_MEAN = "all rows", "site mean"
"""The two totals: the sites' test examples together, and the unweighted mean of the sites' metrics."""

OWN_SITE, LOCAL_MEAN = "local, own site", "local, mean"
"""The two summaries of the local models: each tested at its own site, and the mean over the models."""

SUMMARY_ARMS = (FEDERATED, PERSONALISED, POOLED, OWN_SITE, LOCAL_MEAN)

Tests = Mapping[str, Sequence[EvaluationResult]]
"""The results at each test site, one per fold."""

Estimates = Mapping[str, Mapping[str, Estimate]]
"""Estimates by test set (a total, ``centre data`` or a site), and then by metric."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Baselines:
    """Local, federated and pooled training, tested on the same examples.

    Attributes:
        directory: The directory of the reports; the journals are in its ``runs``.
        design: ``test set``, ``k-fold`` or ``leave-one-site-out``.
        sites: The sites' names.
        seeds: The seeds, in the order of each estimate's values.
        test_examples: The size of each test set: ``all rows``, ``centre data``, and each site that has test examples.
        arms: ``arms[arm][test_set][metric]`` is an ``Estimate``. The arms are ``federated``, ``personalised``,
            ``pooled``, ``local, own site``, ``local, mean`` and ``local SITE``. The test sets include ``site mean``.
            A metric that is undefined on a test set, such as the AUROC without a positive case, is absent.
        tables: Each arm's confusion matrix and calibration curve on the main test set, summed over the seeds.
        notes: How the arms were trained and tested, and what the intervals cover.
        warnings: The runs' warnings, such as those about a site's data.
        failed: The cause of each failed run, by name. An arm with a failed run is absent from ``arms``.
    """

    directory: Path
    design: Design
    sites: tuple[str, ...]
    seeds: tuple[int, ...]
    test_examples: Mapping[str, int]
    arms: Mapping[str, Estimates]
    tables: Mapping[str, Tables]
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    failed: Mapping[str, str] = dataclasses.field(default_factory=dict)

    @property
    def main_test_set(self) -> str:
        """``all rows``, or ``centre data`` if no site has test examples."""
        return ALL_ROWS if ALL_ROWS in self.test_examples else CENTRE

    @property
    def metrics(self) -> list[str]:
        """The metrics, with accuracy first and the loss last."""
        found = dict.fromkeys(name for sets in self.arms.values() for values in sets.values() for name in values)
        return sorted(found, key=lambda name: (name != "accuracy", name == "loss"))

    @property
    def differences(self) -> dict[tuple[str, str], Estimates]:
        """The federation minus each other arm, paired by seed, as ``differences[arm, other][test_set][metric]``."""
        firsts = [arm for arm in (PERSONALISED, FEDERATED) if arm in self.arms]
        return {
            (arm, other): {
                test_set: {name: estimate.minus(sets[test_set][name]) for name, estimate in values.items()}
                for test_set, values in self.arms[arm].items()
                if test_set in sets
            }
            for arm in firsts
            for other, sets in self.arms.items()
            if other not in (arm, PERSONALISED)
        }

    def as_dict(self) -> dict[str, Any]:
        """Return JSON-compatible data, in which numbers are finite or ``None``."""
        return {
            "directory": str(self.directory),
            "design": self.design,
            "sites": list(self.sites),
            "seeds": list(self.seeds),
            "confidence": CONFIDENCE,
            "test_examples": dict(self.test_examples),
            "arms": {arm: _plain(estimates) for arm, estimates in self.arms.items()},
            "differences": [
                {"arm": arm, "minus": other, "test_sets": _plain(estimates)}
                for (arm, other), estimates in self.differences.items()
            ],
            "tables": {arm: dataclasses.asdict(tables) for arm, tables in self.tables.items()},
            "notes": list(self.notes),
            "warnings": list(self.warnings),
            "failed": dict(self.failed),
        }


def _plain(estimates: Estimates) -> dict[str, Any]:
    return {
        test_set: {name: estimate.as_dict() for name, estimate in values.items()}
        for test_set, values in estimates.items()
    }


def combine(plan: Plan, directory: Path, tests: Mapping[str, Mapping[int, Tests]], names: Sequence[str]) -> Baselines:
    """Compute the estimates from ``tests[arm][seed]``, which has every seed of each arm.

    Args:
        plan: The runs.
        directory: The directory of the reports.
        tests: The results of the arms whose runs all completed.
        names: The metrics that were computed from sums.
    """
    local_arms = [local_arm(site) for site in plan.sites]
    # The value of an arm for one seed is the mean over a list of tests, which has several entries only for LOCAL_MEAN.
    by_arm = {
        arm: [[tests[arm][seed]] for seed in plan.seeds]
        for arm in (FEDERATED, PERSONALISED, POOLED, *local_arms)
        if arm in tests
    }
    if all(arm in tests for arm in local_arms):
        by_seed = [[tests[arm][seed] for arm in local_arms] for seed in plan.seeds]
        if plan.design == "leave-one-site-out":
            by_arm[LOCAL_MEAN] = [
                [_rotated(plan.sites, models, shift) for shift in range(1, len(models))] for models in by_seed
            ]
        else:
            by_arm[OWN_SITE] = [[_rotated(plan.sites, models, 0)] for models in by_seed]
            by_arm[LOCAL_MEAN] = by_seed
    order = [arm for arm in (*SUMMARY_ARMS, *local_arms) if arm in by_arm]
    sizes = {
        site: size
        for arm in order
        for site, results in by_arm[arm][0][0].items()
        if (size := sum(result.num_examples for result in results))
    }
    sites = [site for site in plan.sites if site in sizes]
    test_examples = {ALL_ROWS: sum(sizes[site] for site in sites)} if sites else {}
    test_examples |= {name: sizes[name] for name in (CENTRE, *sites) if name in sizes}
    # Each arm standardises a regression target with its own statistics, so their losses have different units.
    omitted = ("loss",) if isinstance(plan.task, TabularData) and not plan.task.classes else ()
    arms = {arm: _estimates(by_arm[arm], sites, names, omitted) for arm in order}
    main = sites or [CENTRE]
    tables = {
        arm: pooled.tables(
            names, pooled.add_sums(result.sums for [one] in by_arm[arm] for site in main for result in one[site])
        )
        for arm in order
        if arm != LOCAL_MEAN and all(site in by_arm[arm][0][0] for site in main)
    }
    return Baselines(
        directory=directory,
        design=plan.design,
        sites=plan.sites,
        seeds=plan.seeds,
        test_examples=test_examples,
        arms=arms,
        tables={arm: found for arm, found in tables.items() if found},
    )


def _rotated(sites: Sequence[str], models: Sequence[Tests], shift: int) -> Tests:
    """Give each site the model ``shift`` places after its own; all shifts pair every site with every model once."""
    return {site: models[(number + shift) % len(sites)][site] for number, site in enumerate(sites)}


def _estimates(
    by_seed: Sequence[Sequence[Tests]], sites: Sequence[str], names: Sequence[str], omitted: Sequence[str]
) -> Estimates:
    values = [[_by_test_set(tests, sites, names) for tests in entries] for entries in by_seed]
    return {
        test_set: {
            name: Estimate.of([statistics.fmean(one[test_set][name] for one in entries) for entries in values])
            for name in metrics
            if name not in omitted and all(name in one[test_set] for entries in values for one in entries)
        }
        for test_set, metrics in values[0][0].items()
    }


def _by_test_set(tests: Tests, sites: Sequence[str], names: Sequence[str]) -> dict[str, dict[str, float]]:
    at_sites = {site: _metrics(tests[site], names) for site in sites if site in tests}
    totals = {}
    if sites and len(at_sites) == len(sites):  # a total over fewer sites could not be compared with the other arms'
        totals[ALL_ROWS] = together = _metrics((result for site in sites for result in tests[site]), names)
        means = weighted_mean((1, metrics) for metrics in at_sites.values())
        totals[SITE_MEAN] = {name: means[name] for name in together if name in means}
    return totals | ({CENTRE: _metrics(tests[CENTRE], names)} if CENTRE in tests else {}) | at_sites


def _metrics(results: Iterable[EvaluationResult], names: Sequence[str]) -> dict[str, float]:
    """Return the metrics of these examples together, without those that are undefined on them."""
    results = list(results)
    combined = combining.combine(names, results)
    metrics = {name: value for name, value in combined.metrics.items() if name not in combined.undefined}
    batches = [batch for result in results if isinstance(result, Tested) for batch in result.scores]
    if batches and ranking.is_unresolved(combined.undefined):
        scores, targets = zip(*batches, strict=True)
        metrics |= ranking.own_values(names, combined.sums, np.concatenate(scores), np.concatenate(targets))
    return {name: metrics[name] for name in combined.metrics if name in metrics}
