"""Metrics of sites that merge small counts of scores, against scikit-learn on the unmerged scores.

``python -m tests.fl.metrics.test_merged_bins`` prints the table of ``docs/design/evidence.md``.
"""

import dataclasses
import math
from pathlib import Path

import numpy as np
import pytest
from scipy import special, stats
from sklearn.metrics import average_precision_score, brier_score_loss, roc_auc_score

from fl.metrics import example_parts, merged_bins, pooled, unit_influence
from fl.queries.placements import MeanPlacements
from fl.queries.suppression import People, suppress_sums
from fl.workflows import interval_step

MIN_CELL = 5


@dataclasses.dataclass(frozen=True)
class Case:
    sites: int
    positives: int
    negatives: int
    shift: float = 1.2
    is_poisson: bool = False

    def draw(self, random):
        """Return each site's labels and scores."""
        counts = random.poisson(self.positives, self.sites) if self.is_poisson else [self.positives] * self.sites
        labels = [np.repeat([1, 0], [count, self.negatives]) for count in counts]
        return [(own, random.normal(self.shift * own)) for own in labels]


TABLE = [Case(4, 15, 35), Case(6, 7, 53), Case(6, 8, 300, shift=1.5), Case(8, 5, 80, is_poisson=True)]


def evaluate(labels, scores, names, people=None):
    """Return a site's examples, and the sums that it sends."""
    with example_parts.collecting(wants_values=False) as examples:
        sums = pooled.classification_sums(names, np.column_stack([np.zeros(len(scores)), scores]), labels)
    return examples, suppress_sums(sums, MIN_CELL, is_masked=True, people=people)


def pool(sites, names):
    return pooled.add_sums(evaluate(labels, scores, names)[1] for labels, scores in sites)


def joined(sites):
    return [np.concatenate(parts) for parts in zip(*sites, strict=True)]


def estimate(sites):
    """Return the approximate AUROC, the corrected one with its interval, and the exact one of the covered sites."""
    evaluations = [evaluate(labels, scores, ["auroc"]) for labels, scores in sites]
    sums = pooled.add_sums(sent for _, sent in evaluations)
    query = MeanPlacements(model="", totals=sums)
    corrected = query.auroc(sum(query.of_site(examples, sent) for examples, sent in evaluations))
    covered = [place for place, (labels, _) in enumerate(sites) if not 0 < labels.sum() < MIN_CELL]
    assert len(sites) - sums.get(pooled.WITHOUT_SCORES, 0) == len(covered)
    batches = [evaluations[place][0].cells[0] for place in covered]
    cells = {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}
    rows = unit_influence.Rows(units_N=np.arange(len(cells["actual"])), values={}, cells=cells, regression=None)
    influence = unit_influence.of_metric("auroc", ["auroc"], rows, sums)
    answer = {
        "sites_without_values": 0,
        "sites_without_matrix": 0,
        "informative": influence.num_informative,
        "squares": float(influence.values_U @ influence.values_U),
    }
    model = interval_step.Evaluated(file=Path(), result={"metrics": {"auroc": corrected}}, asked=("auroc",), sums=sums)
    found = interval_step._of_model(model, {"metrics": {"auroc": answer}})["auroc"]
    exact = roc_auc_score(*joined(sites[place] for place in covered))
    return pooled.values(["auroc"], sums)["auroc_approx"], found, exact


def measure(case, repeats):
    """Return the bias without and with the correction, the latter's RMSE, and the coverage of its intervals."""
    random = np.random.default_rng(120)
    truth = stats.norm.cdf(case.shift / math.sqrt(2))
    rows = []
    while len(rows) < repeats:
        sites = case.draw(random)
        if sum(labels.sum() >= MIN_CELL for labels, _ in sites) >= 3:  # otherwise a masked run has no AUROC
            approximate, found, exact = estimate(sites)
            rows.append((approximate - exact, found.value - exact, found.lower <= truth <= found.upper))
    uncorrected, errors, hits = np.array(rows).T
    return uncorrected.mean(), errors.mean(), math.sqrt(np.mean(errors**2)), hits.mean()


@pytest.mark.parametrize("case", TABLE, ids=str)
def test_the_correction_removes_the_bias(case):
    uncorrected, bias, rmse, _ = measure(case, 40)
    assert uncorrected > 0.015
    assert abs(bias) < 0.01
    assert rmse < 0.015


@pytest.mark.extended
@pytest.mark.parametrize("case", TABLE, ids=str)
def test_the_corrected_intervals_cover_93_to_97_percent(case):
    assert 0.93 <= measure(case, 2000)[3] <= 0.97


def test_three_classes_are_corrected_too():
    random = np.random.default_rng(3)
    labels = np.tile(np.arange(3), 70)
    errors = []
    for _ in range(10):
        logits = random.normal(1.2 * np.eye(3)[labels])
        evaluations = []
        for rows in np.split(np.arange(210), 5):
            with example_parts.collecting(wants_values=False) as examples:
                sums = pooled.classification_sums(["auroc"], logits[rows], labels[rows])
            evaluations.append((examples, suppress_sums(sums, MIN_CELL, is_masked=True)))
        query = MeanPlacements(model="", totals=pooled.add_sums(sent for _, sent in evaluations))
        corrected = query.auroc(sum(query.of_site(*evaluation) for evaluation in evaluations))
        errors.append(corrected - roc_auc_score(labels, special.softmax(logits, 1), multi_class="ovr"))
    assert abs(np.mean(errors)) < 0.01


@pytest.mark.parametrize("case", [*TABLE, Case(5, 8, 8), Case(5, 8, 16, shift=1.5)], ids=str)
def test_the_correction_is_used_only_where_it_is_accurate(case):
    sums = pool(case.draw(np.random.default_rng(1)), ["auroc"])
    is_used = merged_bins.is_correctable(list(pooled.histograms(sums).values()), sums[pooled.MERGED])
    assert is_used == (abs(measure(case, 40)[1]) < 0.01)


NAMES = pooled.with_tables(["auroc", "auprc", "brier", "calibration_error"])


def test_small_sites_have_an_approximate_auroc_an_exact_brier_score_and_nothing_else():
    sites = TABLE[3].draw(np.random.default_rng(1))
    sums = pool(sites, NAMES)
    labels, scores = joined(sites)
    found = pooled.values(NAMES, sums)
    assert list(found) == ["auroc_approx", "auprc", "brier", "calibration_error"]
    assert found["brier"] == pytest.approx(brier_score_loss(labels, special.expit(scores)), abs=1e-12)
    assert pooled.undefined_causes(NAMES, sums) == dict.fromkeys(["auprc", "calibration_error"], pooled.MERGED_BINS)
    tables = pooled.tables(NAMES, sums)
    assert tables.calibration_curve == ()
    assert tables.left_out == {"auroc": sum(0 < own.sum() < MIN_CELL for own, _ in sites)}


def calibration_error(labels, risks):
    groups = np.minimum(risks * 10, 9).astype(int)
    return np.abs(np.bincount(groups, labels - risks)).sum() / len(labels)


@pytest.mark.parametrize("positives", [30, 300, 1000, 10_000])
def test_a_metric_that_keeps_its_name_is_within_the_tolerance(positives):
    sites = Case(3, positives, 2 * positives).draw(np.random.default_rng(positives))
    labels, scores = joined(sites)
    exact = {
        "auroc": roc_auc_score(labels, scores),
        "auprc": average_precision_score(labels, scores),
        "calibration_error": calibration_error(labels, special.expit(scores)),
    }
    found = pooled.values(NAMES, pool(sites, NAMES))
    shown = {name: found[name] for name in exact if math.isfinite(found.get(name, math.nan))}
    assert shown == pytest.approx({name: exact[name] for name in shown}, abs=0.01)
    assert ("auroc" in shown, len(shown) == 3) == (positives >= 1000, positives == 10_000)


def test_a_minimum_of_people_can_move_any_number_of_examples():
    ((labels, scores),) = Case(1, 5000, 5000).draw(np.random.default_rng(1))
    assert "auroc" in pooled.values(["auroc"], evaluate(labels, scores, ["auroc"])[1])
    people = People(shares={"of1": np.full(2048, 2**40), "not1": np.full(2048, 2**40)})
    assert "auroc_approx" in pooled.values(["auroc"], evaluate(labels, scores, ["auroc"], people)[1])


if __name__ == "__main__":
    for row in TABLE:
        print(row, "bias {:+.3f}, corrected {:+.4f} (RMSE {:.3f}), coverage {:.1%}".format(*measure(row, 2000)))
