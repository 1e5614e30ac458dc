"""How often the intervals hold the true value, in seeded test sets of 200 patients at four sites.

``python -m tests.fl.metrics.test_coverage`` prints the table of ``docs/design/evidence.md``.
"""

import collections
import dataclasses
import functools
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from fl.data.access import DataAccess
from fl.metrics import pooled, unit_influence
from fl.queries import suppression
from fl.queries.intervals import SquaredInfluences
from fl.queries.observation import observe
from fl.queries.placements import MeanPlacements
from fl.tasks.base import Site
from fl.tasks.script.evaluation import result_of
from fl.tasks.script.messages import Message
from fl.workflows import interval_step

PATIENTS = 200
ASKED = ("auroc",)
SHIFT = 0.8
NOISE = (0.4, 1.0)
"""The standard deviation of each row's own error, for two models. That of a patient's effect is 1."""

SPREADS = np.hypot(1, NOISE)
AUROCS = stats.norm.cdf(2 * SHIFT / (np.sqrt(2) * SPREADS))
TRUTH = {"accuracy": stats.norm.cdf(SHIFT / SPREADS[0]), "auroc": AUROCS[0], "difference": AUROCS[0] - AUROCS[1]}


def draw(random, mean_rows):
    """Return the patients and labels of the rows, and both models' scores."""
    patients = np.repeat(np.arange(PATIENTS), 1 + random.poisson(mean_rows - 1, PATIENTS))
    labels = (random.random(PATIENTS) < 0.3).astype(np.int64)
    common = (SHIFT * (2 * labels - 1) + random.normal(size=PATIENTS))[patients]
    return patients, labels[patients], [common + random.normal(0, noise, len(patients)) for noise in NOISE]


def first_pass(site, patients, labels, scores, num_sites):
    observations = []
    for number in range(num_sites):
        here = patients % num_sites == number
        arrays = {"logits": scores[here], "labels": labels[here], "above/patients": patients[here]}
        evaluate = functools.partial(result_of, Message({"metrics": {}, "site_means": []}, arrays), ASKED)
        observations.append(observe(None, site, ASKED, evaluate))
    min_cell = site.access.min_cell
    sums = pooled.add_sums(suppression.suppress_sums(it.result.sums, min_cell, is_masked=True) for it in observations)
    metrics = {"accuracy": float(np.mean((scores > 0) == labels)), **pooled.values(ASKED, sums)}
    if metrics.pop("auroc_approx", None):
        placements = sum(unit_influence.mean_placements(it.rows.cells, sums) for it in observations)
        metrics["auroc"] = MeanPlacements(model="", totals=sums).auroc(placements)
    model = interval_step.Evaluated(
        file=Path(), result={"metrics": metrics, "rows": len(labels)}, asked=ASKED, sums=sums
    )
    return model, observations


def second_pass(site, model, observations):
    """Return the pooled influences of each metric."""
    query = SquaredInfluences(model="", metrics=("accuracy", "auroc"), asked=ASKED, totals=dict(model.totals))
    parts = collections.defaultdict(list)
    for observation in observations:
        for name, influence in query._influences(observation, site):
            parts[name].append(influence)
    return parts


def estimates(random, mean_rows, min_cell):
    site = Site("any", access=dataclasses.replace(DataAccess(), min_cell=min_cell, is_masked=True))
    num_sites = 4 if min_cell > 1 else 1  # without merged bins, the division into sites changes nothing
    patients, labels, scores = draw(random, mean_rows)
    models = []
    answers = []
    first = {}
    for of_model in scores:
        model, observations = first_pass(site, patients, labels, of_model, num_sites)
        influences = second_pass(site, model, observations)
        metrics = {}
        for name, parts in influences.items():
            values = np.concatenate([part.values_U for part in parts])
            metrics[name] = {
                "sites_without_values": 0,
                "sites_without_matrix": 0,
                "informative": sum(part.num_informative for part in parts),
                "is_proportion": all(part.is_proportion for part in parts),
                "squares": np.sum(values**2),
                "paired_squares": np.sum((values - first.setdefault(name, values)) ** 2),
            }
        models.append(model)
        answers.append({"metrics": metrics})
    difference = interval_step._differences(models, answers)["auroc"]
    return interval_step._of_model(models[0], answers[0]) | {"difference": difference}


def coverage(mean_rows, min_cell=1, repeats=1000):
    random = np.random.default_rng([101, mean_rows])
    hits = collections.Counter()
    for _ in range(repeats):
        for name, estimate in estimates(random, mean_rows, min_cell).items():
            hits[name] += bool(estimate.lower <= TRUTH[name] <= estimate.upper)
    return {name: hits[name] / repeats for name in TRUTH}


@pytest.mark.extended
@pytest.mark.parametrize("mean_rows", [1, 4, 30])
def test_the_intervals_cover_93_to_97_percent(mean_rows):
    found = coverage(mean_rows)
    assert all(0.93 <= share <= 0.97 for share in found.values()), found


@pytest.mark.extended
def test_the_intervals_still_cover_if_sites_merge_small_counts():
    found = coverage(1, min_cell=5, repeats=500)
    assert all(0.93 <= share <= 0.97 for share in found.values()), found


if __name__ == "__main__":
    for cell in (1, 5):
        for rows in (1, 4, 30):
            print(f"min_cell {cell}, {rows} rows:", coverage(rows, cell, repeats=1000 if cell == 1 else 500))
