"""Small-cell suppression: no answer contains a small count, or lets the centre compute one."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sklearn.metrics import roc_auc_score

from fl.data import data_warnings
from fl.metrics import pooled
from fl.policy.owner_policy import OwnerPolicy
from fl.queries import Moments, Statistics
from fl.queries.log_histogram import LinearGrid
from fl.queries.statistics import Refinement, Window
from fl.queries.suppression import mark, merge_buckets, suppress_sums
from fl.report import data
from fl.secagg.errors import PolicyError
from fl.tasks import Site, TrainingConfig
from fl.tasks.data.survey import Column, Survey

SITE = OwnerPolicy().restrict(Site("a"), None, is_masked=False)
NUMBER, CATEGORY = Column(name="x", kind="number"), Column(name="x", kind="category", values=("a", "b", "c"))
NAN = float("nan")


class Given:
    def __init__(self, column, values, groups=None):
        self.found = Survey(rows=len(values), columns=(column,), values={"x": np.array(values, float)}, groups=groups)

    def survey(self, site):
        return self.found


def answer(column, values, *, kind=Statistics, site=SITE, groups=None):
    return kind(columns=(column,)).answer(Given(column, values, groups), site, TrainingConfig(), None)


def described(column, values, **more):
    return Statistics(columns=(column,)).read(answer(column, values, **more))["columns"][0]


@pytest.mark.parametrize("rare", [[2], [2] * 4, [3], [NAN], [2, 3, NAN, NAN]])
def test_an_answer_with_a_few_rare_categories_equals_one_without_them(rare):
    common = [0] * 30 + [1] * 10
    assert (answer(CATEGORY, common + rare) == answer(CATEGORY, common + [0] * len(rare))).all()


def test_counts_are_exact_if_none_is_small():
    found = described(CATEGORY, [0] * 30 + [1] * 5 + [NAN] * 6)
    assert (found["values"], found["missing"]) == ({"a": 30, "b": 5, "c": 0}, 6)


def test_at_an_open_site_nothing_is_suppressed():
    assert described(CATEGORY, [0] * 30 + [2], site=Site("a"))["values"] == {"a": 30, "b": 0, "c": 1}


def test_many_rows_of_one_person_are_a_small_cell():
    groups = np.array([*range(30), *[99] * 8])
    assert described(CATEGORY, [0] * 30 + [1] * 8, groups=groups)["values"] == {"a": 38, "b": 0, "c": 0}


@given(st.lists(st.sampled_from([0, 1, 2, 3, NAN]), min_size=5, max_size=40))
def test_the_counts_of_a_column_add_up_and_none_is_small(values):
    found = described(CATEGORY, values)
    counts = [*found["values"].values(), found["other"], found["missing"]]
    assert sum(counts) == len(values)
    assert all(count == 0 or count >= 5 for count in counts)


@pytest.mark.parametrize("kind", [Statistics, Moments])
@pytest.mark.parametrize("rare", [[1001], [1e9, 1e9], [NAN]])
def test_sums_do_not_reveal_the_count_of_a_rare_number(kind, rare):
    common = [1000] * 40
    assert (answer(NUMBER, common + rare, kind=kind) == answer(NUMBER, common + [1000] * len(rare), kind=kind)).all()


def test_a_column_with_few_values_has_no_statistics():
    assert (answer(NUMBER, [NAN] * 36 + [1, 2, 3, 4]) == answer(NUMBER, [NAN] * 40)).all()


def test_a_continuous_column_keeps_its_moments_and_nearly_its_quantiles():
    values = np.random.default_rng(0).normal(20, 5, 1000)
    found = described(NUMBER, values)
    assert (found["mean"], found["deviation"]) == pytest.approx((values.mean(), values.std(ddof=1)), rel=1e-9)
    assert found["quantiles"]["0.5"] == pytest.approx(np.median(values), abs=0.5)


def test_a_fine_grid_of_the_second_pass_shows_no_single_value():
    values, grid = np.random.default_rng(0).normal(20, 1, 103), LinearGrid(centre=20.0, exponent=-2)
    query = Refinement(columns=(NUMBER,), windows=(Window(column="x", linear=grid),))
    count, _, buckets = query.read(query.answer(Given(NUMBER, values), SITE, TrainingConfig(), None))["x"]
    assert count == buckets.sum() == 103
    assert buckets[buckets > 0].min() >= 5


@given(st.lists(st.integers(0, 9), max_size=30).filter(lambda counts: sum(counts) >= 5))
def test_merging_keeps_the_total_and_leaves_no_small_bucket(counts):
    merged = merge_buckets(np.array(counts), 5)
    assert merged.sum() == sum(counts)
    assert merged[merged > 0].min() >= 5
    assert np.abs(np.cumsum(merged) - np.cumsum(counts)).max() <= 8


def test_fewer_rows_than_the_threshold_are_refused():
    with pytest.raises(PolicyError, match=r"data\.min_cell = 5"):
        answer(NUMBER, [1, 2, 3, 4])


def test_the_warning_does_not_depend_on_the_data():
    with data_warnings.collect() as clean:
        answer(CATEGORY, [0] * 10)
    with data_warnings.collect() as rare:
        answer(CATEGORY, [0] * 10 + [1])
    assert clean == rare
    assert "counts below 5 are suppressed" in clean[0].public


def test_a_small_class_is_counted_as_the_largest():
    sums = {pooled.OUTPUTS: 189.0, "class0": 12.0, "class1": 50.0, "class2": 1.0}
    assert suppress_sums(sums, 5, is_masked=True) == {pooled.OUTPUTS: 189, "class0": 12, "class1": 51, "class2": 0}
    assert suppress_sums(sums, 1, is_masked=True) == sums


def evaluated(positives, negatives, names):
    targets = np.array([1] * positives + [0] * negatives)
    scores = np.random.default_rng(1).normal(2 * targets - 1, 1)
    return pooled.classification_sums(names, np.stack([np.zeros(len(scores)), scores], 1), targets), targets, scores


def test_merged_score_histograms_give_nearly_the_same_auroc():
    sums, targets, scores = evaluated(60, 140, ["auroc"])
    kept = suppress_sums(sums, 5, is_masked=False)
    assert min(kept.values()) >= 5
    assert pooled.values(["auroc"], kept)["auroc_approx"] == pytest.approx(roc_auc_score(targets, scores), abs=0.02)


@pytest.mark.parametrize("is_masked", [False, True])
def test_the_counts_of_an_evaluation_with_a_small_class_are_withheld(is_masked):
    sent = suppress_sums(evaluated(3, 140, ["auroc", "f1"])[0], 5, is_masked=is_masked)
    assert sent == {pooled.WITHOUT_SCORES: 1, pooled.WITHOUT_COUNTS if is_masked else pooled.WITHHELD_COUNTS: 1}


def test_a_small_number_of_errors_is_sent_only_masked():
    sums = {"there0": 50, "hit0": 49, "said0": 49, "there1": 20, "hit1": 20, "said1": 21}
    assert suppress_sums(sums, 5, is_masked=False) == {pooled.WITHHELD_COUNTS: 1}
    assert suppress_sums(sums, 5, is_masked=True) == sums


@pytest.mark.parametrize(
    ("values", "num_sites", "texts"),
    [
        ({"no": 600, "yes": 0}, 3, ["at most 600", "suppressed"]),
        ({"a": 102, "b": 50, "c": 0}, 1, ["at most 102", "50", "suppressed"]),
        ({"a": 306, "b": 150, "c": 0}, 3, ["about 306", "about 150", "suppressed"]),
    ],
)
def test_a_count_that_may_include_small_categories_is_marked(values, num_sites, texts):
    description = {"columns": [{"name": "kind", "values": values, "missing": 0}]}
    (column,) = mark(description, {"site-1": 5}, num_sites)["columns"]
    assert [data.value_count_text(column, *count) for count in data.counts(column)] == texts
