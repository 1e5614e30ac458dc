import sys

import numpy as np
import pytest

from fl.analyses.gbdt import binning

RANDOM = np.random.default_rng(0)
NORMAL, UNIFORM = RANDOM.normal(size=4000), RANDOM.random(4000)
LARGEST = sys.float_info.max


def edges_of(values, bins=32, min_rows=5):
    pieces, bulk = binning.plan_grid(binning.count_coarse(values))
    grid = binning.fine_grid(pieces, bulk)
    assert pieces.sum() <= binning.MAX_PIECES
    assert len(grid) <= binning.MAX_FINE_BUCKETS
    edges = binning.choose_edges(binning.count_fine(values, grid), grid, bins, min_rows)
    assert len(edges) <= bins
    assert (edges[:-1] < edges[1:]).all()
    assert edges[-1] == LARGEST
    return edges


def counts_of(values, edges):
    return np.bincount(np.searchsorted(edges, values), minlength=len(edges))


COLUMNS = {
    "normal": NORMAL,
    "times 1e9": NORMAL * 1e9,
    "times 1e-9": NORMAL * 1e-9,
    "times 1e300": NORMAL * 1e300,
    "subnormal": NORMAL * 1e-315,
    "plus 37": NORMAL + 37,
    "plus 1e9": NORMAL + 1e9,
    "minus 1e12": NORMAL - 1e12,
    "around a power of two": NORMAL + 2.0**33,
    "outliers": np.concatenate([NORMAL, [1e9, 1e200, LARGEST, -LARGEST]]),
    "plus 1e9 with outliers": np.concatenate([NORMAL + 1e9, np.linspace(-1e15, 1e15, 100)]),
    "log-normal": np.exp(10 * NORMAL),
    "every magnitude": np.sign(NORMAL) * 10 ** (600 * UNIFORM - 300),
}


@pytest.mark.parametrize("name", COLUMNS)
def test_bins_hold_similar_numbers_of_rows_at_any_scale(name):
    values = COLUMNS[name]
    counts = counts_of(values, edges_of(values))
    assert len(counts) >= 30
    assert counts.max() <= 1.4 * len(values) / 32


@pytest.mark.parametrize("others", [NORMAL[:600], 1e9 + NORMAL[:600]], ids=["both signs", "plus 1e9"])
def test_zeros_get_one_bin_and_leave_the_others_to_the_remaining_rows(others):
    values = np.concatenate([np.zeros(9000), -np.zeros(400), others])
    counts = np.sort(counts_of(values, edges_of(values)))
    assert counts[-1] == 9400
    assert counts[-2] <= 2 * 600 / 31


def test_a_column_with_few_values_has_an_edge_halfway_between_each_two():
    values = np.repeat([-3.0, 0, 1, 2, 10, 98, 99], [10, 3000, 7, 500, 5, 6, 80])
    assert edges_of(values)[:-1] == pytest.approx([-1.5, 0.5, 1.5, 6, 54, 98.5], rel=0.01)
    assert counts_of(values, edges_of(values)).tolist() == [10, 3000, 7, 500, 5, 6, 80]


@pytest.mark.parametrize("min_rows", [1, 5])
def test_no_bin_has_fewer_rows_than_the_minimum(min_rows):
    values = np.concatenate([[-1e6], np.zeros(100), UNIFORM[:22], [1e6]])
    counts = counts_of(values, edges_of(values, min_rows=min_rows))
    assert counts.min() == min_rows


@pytest.mark.parametrize("values", [[], [np.nan] * 50, [0.0] * 50, [-7.3] * 50 + [np.nan], [1.0] * 50 + [2.0] * 4])
def test_an_empty_or_nearly_constant_column_has_one_bin(values):
    assert len(edges_of(np.array(values))) == 1


def test_two_bins_divide_at_the_median():
    assert edges_of(NORMAL, bins=2)[0] == pytest.approx(np.median(NORMAL), abs=0.05)
