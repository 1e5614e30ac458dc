"""The claims of ``docs/analyses-disclosure.md``: what the totals of three sites reveal despite a strict policy."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

from fl.analyses import Step
from fl.analyses.gbdt import histograms
from fl.analyses.gbdt.task import BoostedTrees
from fl.analyses.glm import GLM
from fl.analyses.kaplan_meier import KaplanMeier
from fl.analyses.query import AnalysisQuery
from fl.analyses.regression import newton
from fl.data.holdout import Holdout
from fl.protocol.operations import RunQuery
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.worker.worker import Worker
from tests.support.analyses import divide, fit, total_of
from tests.support.policies import closed

pytestmark = pytest.mark.guarantee

POLICY = closed('[data]\nmin_rows = 100\n[analyses]\nallow = ["glm", "kaplan_meier"]\n')
ROWS, RNG = 900, np.random.default_rng(1)
TABLE = pd.DataFrame(
    {
        "age": RNG.normal(60, 10, ROWS).round(4),
        "crp": RNG.normal(20, 5, ROWS).round(4),
        "ward": ["b"] + ["a"] * (ROWS - 1),
        "ill": RNG.integers(0, 2, ROWS),
        "days": RNG.exponential(1500, ROWS).round(),
    }
)


@pytest.fixture
def total(tmp_path):
    """Return the total of a step over three sites, which is all that secure aggregation shows the centre."""
    homes = [tmp_path / name for name in "abc"]
    for number, home in enumerate(homes):
        (home / "data").mkdir(parents=True)
        (home / "policy.toml").write_text(POLICY)
        TABLE[number::3].to_csv(home / "data" / "t.csv", index=False)

    def ask(task, step, *, is_counted=False):
        """With ``is_counted``, the centre claims that it checks the small cells over all sites."""
        query, sum_P = AnalysisQuery.of(task, step, fit=repr(task), number=1, cells=is_counted), 0
        for home in homes:
            site = Site(home.name, home / "data", split=Holdout(fraction=0).as_split())
            request = RunQuery(query=query.to_options()).request(round=0, attempt=1, seed=1)
            reply = Worker(task, TrainingConfig(), site, home=home).answer(request, None)
            sum_P += reply.arrays[query.kind].astype(np.int64)
        return query.total(task.fields(step), sum_P, len(homes))

    return ask


def likelihood(terms, coefficients, centres=None):
    centres = centres or [0] * len(terms)
    arguments = {"terms": terms, "centres": centres, "scales": [1] * len(terms), "coefficients": coefficients}
    return Step("likelihood", arguments | {"unit": [1]})


def test_the_hessian_contains_the_record_of_the_only_person_in_a_category(total):
    task = GLM(target="ill", columns=("age", "crp", "ward"), categories={"ward": ["a", "b"]})
    found = newton.read(total(task, likelihood([0, 1, 3], [0, 0, 0, 0]), is_counted=True))
    weight, age, crp, _ = found.hessian_PP[-1]
    ill = 0.5 - found.gradient_P[-1]
    assert [age / weight, crp / weight, ill] == pytest.approx(TABLE.loc[0, ["age", "crp", "ill"]].tolist(), abs=1e-9)


def test_two_fits_that_differ_by_one_row_reveal_it(total):
    person, task = TABLE.loc[17], GLM(target="ill", columns=("age", "crp"))
    without = dataclasses.replace(task, missing_values={"age": [float(person.age)]})
    both = [total(one, Step("moments")) for one in (task, without)]
    crp = np.subtract(*(one["moments"][0, 1] * one["moments"][1, 1] for one in both))
    ill = np.subtract(*(one["counts"][0] for one in both))
    assert [crp, ill] == pytest.approx([person.crp, person.ill], abs=1e-9)


def test_chosen_coefficients_isolate_a_row_in_one_sum(total):
    person, task = TABLE.loc[17], GLM(target="ill", columns=("age", "crp"))
    step = likelihood([0, 1], [0, 1e6, 0], centres=[float(person.age), 0])  # every other row has a weight of 0
    weight, _, crp = newton.read(total(task, step)).hessian_PP[0]
    assert crp / weight == pytest.approx(person.crp, abs=1e-9)


def test_the_total_of_a_survival_curve_has_single_events(total):
    counts = total(KaplanMeier(time="days", event="ill", step=30, until=3600), Step("counts"))["counts"]
    assert np.count_nonzero(counts[120:] == 1) > 20


def test_the_histograms_of_an_honest_fit_show_the_outcome_of_rows_that_are_alone_in_a_cell():
    task = BoostedTrees(target="ill", classes=(0, 1), columns=("age", "crp"), trees=20)
    ill_N = ((TABLE.crp > 20) ^ (np.random.default_rng(2).random(ROWS) < 0.2)).to_numpy()
    sites = divide({"age": TABLE.age, "crp": TABLE.crp, "ill": ill_N}, [300, 300, 300])
    is_revealed_N = np.zeros(ROWS, bool)
    for step in fit(task, sites)[1][2:]:
        request = histograms.HistogramRequest.from_step(step, trees=20, depth=task.depth, max_bins=[task.bins] * 2)
        if not request.is_open[0].any():  # only the oldest growing tree is examined
            continue
        (gradients, _, counts), *_ = request.read(total_of(task, step, sites))
        _, leaves = request.forest.apply(TABLE[["age", "crp"]].to_numpy(), last=len(request.levels))
        nodes_N = leaves[0] >> task.depth - request.levels[0]
        cells = (np.cumsum(request.is_open[0]) - 1)[nodes_N], np.searchsorted(request.edges[0], TABLE.age)
        is_alone_N = request.is_open[0][nodes_N] & (counts[cells] == 1)
        assert np.array_equal(gradients[cells][is_alone_N] < 0, ill_N[is_alone_N])
        is_revealed_N |= is_alone_N
    assert is_revealed_N.any()
