"""What a site keeps between sums must never change an answer."""

import dataclasses

import numpy as np
import pytest

from fl.analyses.gbdt import row_state
from fl.analyses.gbdt.binning import LAST_EDGE
from fl.analyses.gbdt.histograms import HistogramRequest
from fl.analyses.gbdt.row_state import BinnedColumns, RowState
from fl.analyses.gbdt.trees import Forest
from tests.fl.analyses.gbdt.test_task import table, task_of
from tests.support.analyses import divide, fit

VALUES = np.array([np.nan, -np.inf, -1.0, -0.0, 0.0, 0.25, 0.5, 1.0, 1.5, 2.0, np.inf])


def random_forest(random, trees, depth):
    nodes = trees, (1 << depth) - 1
    return Forest(
        categorical=np.array([False, True, False]),
        column=random.integers(-1, 3, nodes),
        threshold=random.choice(VALUES[2:-1], nodes),
        missing_left=random.random(nodes) < 0.5,
        leaf=random.integers(-99, 99, (trees, 1 << depth)).astype(np.float32) / 64,
        base=0.0,
        scale=1.0,
    )


@pytest.mark.parametrize("max_edges", [2, row_state.MAX_KNOWN_EDGES])
def test_scores_and_nodes_equal_those_of_the_forest_after_any_earlier_requests(max_edges, monkeypatch):
    monkeypatch.setattr(row_state, "MAX_KNOWN_EDGES", max_edges)
    random = np.random.default_rng(0)
    values_NC = random.choice(VALUES, (200, 3))
    forests = [random_forest(random, 6, 3) for _ in range(2)]
    for name in ("column", "threshold", "missing_left", "leaf"):
        forests.append(dataclasses.replace(forests[0], **{name: getattr(forests[1], name)}))
    state = RowState(list(values_NC.T))
    for _ in range(400):
        levels = random.integers(3, size=random.integers(1, 4)).tolist()
        finished = int(random.integers(4))
        forest = forests[random.integers(len(forests)) * random.integers(2)][: finished + len(levels)]
        score_N, nodes = state.advance(forest, levels)
        assert (score_N == (forest[:finished].apply(values_NC)[0] if finished else 0)).all()
        assert np.array_equal(nodes, forest.apply(values_NC, last=len(levels))[1] >> 3 - np.array(levels)[:, None])


def test_cells_equal_a_search_of_the_raw_values_for_any_number_of_edges():
    random = np.random.default_rng(0)
    values_N = np.append(random.normal(size=300).round(2), VALUES)
    bins = BinnedColumns([values_N])
    for count, digits in [(3, 1), (15, 2), (15, 2), (300, 2), (70_000, 9), (3, 1), (15, 2)]:
        edges_E = np.append(np.unique(random.normal(size=count).round(digits)), LAST_EDGE)
        assert np.array_equal(bins.cells(0, edges_E, stride=4), 4 * np.searchsorted(edges_E, values_N))


@pytest.mark.parametrize("rows", [0, 30, 6000])
@pytest.mark.parametrize("levels", [[0], [3, 2, 1, 0], [3, 3, 0, 2]])
def test_trees_that_share_a_pass_get_their_own_histograms(rows, levels):
    random = np.random.default_rng(1)
    values_NC, weights_N = random.choice(VALUES, (rows, 3)), random.integers(1000, size=rows)
    forest, is_open = random_forest(random, 4, 4), random.random((len(levels), 8)) < 0.7
    edges = [np.array([*part, LAST_EDGE]) for part in ([0.0, 1.0], [], [-1.0, 0.5, 1.5])]
    nodes_TN = forest.apply(values_NC, last=len(levels))[1] >> 4 - np.array(levels)[:, None]
    expected = [
        weights_N[(nodes_TN[tree] == node) & (np.searchsorted(edges_E, values_N) == cell)].sum()
        for tree, node in np.argwhere(is_open)
        for edges_E, values_N in zip(edges, values_NC.T, strict=True)
        for cell in range(len(edges_E) + 1)
    ]
    expected += [weights_N[nodes_TN[0] == node].sum() for node in range(8)]
    request = HistogramRequest(forest=forest, levels=levels, is_open=is_open, edges=edges, rows=max(1, rows))
    assert request.shares(RowState(list(values_NC.T)), weights_N).tolist() == expected


@pytest.mark.parametrize("growth", ["pipelined", "sequential"])
def test_a_site_that_restarts_before_any_sum_gives_the_same_answer(growth):
    task, (rows,) = task_of(growth=growth, bins_per_sum=3), divide(table(), [600])
    for step in fit(task, [rows])[1][2:]:  # the second fit on these rows
        kept, fresh = task.answer(step, rows), task.answer(step, dataclasses.replace(rows))
        assert all(np.array_equal(kept[name], fresh[name]) for name in fresh)


def test_a_fit_does_not_evaluate_its_finished_trees_again(monkeypatch):
    monkeypatch.delattr(Forest, "apply")
    assert fit(task_of(), divide(table(), [600]))[0].model
