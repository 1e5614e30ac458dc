import numpy as np
import pytest

from fl.analyses.codec import pack_float64
from fl.analyses.gbdt.trees import Forest
from fl.errors import TaskError


def random_forest(trees=7, depth=3):
    random = np.random.default_rng(0)
    forest = Forest.empty(np.array([False, True, False]), trees, depth, base=1e9 + 0.1, scale=0.25)
    forest.column[:] = random.integers(-1, 3, forest.column.shape)
    forest.threshold[:] = random.integers(-1, 4, forest.column.shape) + (forest.column == 2) * (1e9 + 0.1)
    forest.missing_left[:] = random.random(forest.column.shape) < 0.5
    forest.leaf[:] = random.integers(-99, 99, forest.leaf.shape) / 8
    return forest


def walk(forest, tree, row):
    """The rule in the documentation of the format, one node at a time."""
    node, internal = 0, forest.column.shape[1]
    while node < internal:
        column, threshold = forest.column[tree, node], forest.threshold[tree, node]
        if column == -1:
            goes_left = True
        elif np.isnan(row[column]):
            goes_left = forest.missing_left[tree, node]
        else:
            goes_left = row[column] == threshold if forest.categorical[column] else row[column] <= threshold
        node = 2 * node + (1 if goes_left else 2)
    return node - internal


@pytest.mark.parametrize(("rows", "depth"), [(0, 3), (1, 1), (150, 3)])
def test_a_stored_forest_predicts_by_the_documented_rule(rows, depth, monkeypatch):
    monkeypatch.setattr("fl.analyses.gbdt.trees._BLOCK", 7 * 64)  # several blocks, the last one partial
    forest, random = random_forest(depth=depth), np.random.default_rng(1)
    values = random.integers(0, 4, (rows, 3)) + np.array([0, 0, 1e9 + 0.1])
    values[random.random(values.shape) < 0.2] = np.nan
    arrays = forest.to_arrays()
    leaves = np.array([[walk(forest, tree, row) for row in values] for tree in range(7)], int)

    assert {tensor.dtype for tensor in arrays.values()} == {np.dtype(np.float32)}
    expected = 1e9 + 0.1 + 0.25 * np.take_along_axis(forest.leaf, leaves, axis=1).sum(axis=0, dtype=float)
    assert np.array_equal(Forest.from_arrays(arrays).predict(values), expected)
    assert np.array_equal(forest.apply(values, last=2)[1], leaves[-2:])


@pytest.mark.parametrize(
    ("name", "tensor"),
    [
        ("leaf", None),
        ("leaf", np.zeros((7, 6))),
        ("leaf", np.zeros((0, 8))),
        ("leaf", np.full((7, 8), np.nan)),
        ("column", np.full((7, 7), 3)),
        ("column", np.full((7, 7), -2)),
        ("column", np.full((7, 7), 0.5)),
        ("column", np.zeros((6, 7))),
        ("missing_left", np.full((7, 7), 2)),
        ("threshold", np.zeros((7, 7))),
        ("threshold", pack_float64(np.full((7, 7), np.nan))),
        ("categorical", np.zeros(0)),
        ("base", np.full(4, 65536)),
        ("scale", pack_float64(0.0)),
    ],
)
def test_an_invalid_tensor_is_refused_by_name(name, tensor):
    arrays = random_forest().to_arrays()
    del arrays[name]
    with pytest.raises(TaskError, match=f"the tensor {name} of the boosted trees is missing or invalid"):
        Forest.from_arrays(arrays if tensor is None else arrays | {name: np.float32(tensor)})


def test_another_number_of_columns_is_refused():
    with pytest.raises(TaskError, match=r"the trees use 3 columns, but task.columns has 2"):
        random_forest().predict(np.zeros((1, 2)))
