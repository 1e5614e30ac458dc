"""The passes of ``pooled`` at sites that suppress small counts, against NumPy on the joined data."""

import dataclasses

import numpy as np
import pytest

from fl.queries import pooled_estimates, query_of
from fl.queries.base import HEAD
from fl.queries.log_histogram import LinearGrid
from fl.queries.pooled_values import PooledQuantiles, PooledValues
from fl.tasks import Site, TrainingConfig
from fl.tasks.script.pooled_calls import CallData, WaitingCall, call_of
from fl.tasks.script.supplied import fedfleet_script


class PausedScript:
    """A script that waits in a call."""

    def __init__(self, q=None, classes=None, groups=None, column_axis=-1, **arrays):
        own = fedfleet_script.PooledCall("call", arrays, q, classes, groups, column_axis)
        values = {source: own.columns_of(source) for source in own.sources()}
        data = CallData(people_N=own.people(), has_groups=groups is not None, values=values)
        self.waiting = WaitingCall(call=call_of(own.description()), labels=own.labels(), data=data)

    def waiting_call(self, site):
        return self.waiting


def answer(query, script, min_cell):
    site = Site("site")
    site = dataclasses.replace(site, access=dataclasses.replace(site.access, min_cell=min_cell))
    return query_of(query.to_options()).answer(script, site, TrainingConfig(), None)


def passes(scripts, min_cell):
    first = PooledValues(call=scripts[0].waiting.call)
    arrays = first.decode(sum(answer(first, script, min_cell) for script in scripts), {})
    return arrays, PooledQuantiles(call=first.call, windows=pooled_estimates.windows_of(first.call, arrays))


def pool(scripts, min_cell):
    arrays, second = passes(scripts, min_cell)
    total = sum(answer(second, script, min_cell) for script in scripts)
    assert second.matches(arrays, total)
    min_cells = [min_cell] * len(scripts) if min_cell > 1 else []
    tails = second.refine(arrays, total)
    entry = pooled_estimates.Estimator(call=second.call, arrays=arrays, tails=tails, min_cells=min_cells).entry(0)
    assert pooled_estimates.is_entry(entry)
    return fedfleet_script.Pooled(entry["values"], entry["errors"], {})


def mixed_columns(generator, size):
    columns = [
        np.round(generator.normal(140, 4, size)),
        np.round(generator.normal(7.4, 0.06, size), 2),
        generator.lognormal(0, 3, size),
        -generator.lognormal(-40, 1, size),
        generator.normal(1e200, 1e190, size),
        generator.normal(0, 1, size),
        generator.poisson(0.4, size),
        np.minimum(100, np.round(generator.normal(101, 3, size))),
        np.full(size, 0.1),
    ]
    table = np.column_stack(columns)
    table[generator.random(table.shape) < generator.choice([0, 0.005, 0.3])] = np.nan
    return table


@pytest.mark.parametrize("min_cell", [1, 5, 11])
@pytest.mark.parametrize("seed", range(6))
def test_each_quantile_is_within_its_stated_error_in_any_unit(seed, min_cell):
    generator = np.random.default_rng(seed)
    tables = [mixed_columns(generator, size) for size in generator.integers(200, 900, 3)]
    shares = [0.1, 0.5, 0.9]
    found = pool([PausedScript(quantiles=table, q=shares, median=table + 0) for table in tables], min_cell)

    joined = np.concatenate(tables)
    expected = np.nanquantile(joined, shares, axis=0)
    assert (np.abs(found.quantiles - expected) <= found.error["quantiles"] + 1e-12 * np.abs(expected)).all()
    spread = np.subtract(*np.nanquantile(joined, [0.75, 0.25], axis=0))
    assert (np.abs(found.median - expected[1]) <= 0.02 * spread + 1e-12)[2:].all()
    assert found.median[:2] == pytest.approx(expected[1, :2], rel=0.004)


def test_moments_and_counts_are_within_their_errors_although_sites_hide_small_counts():
    generator = np.random.default_rng(0)
    tables = [generator.normal(5, 2, (300, 2)) for _ in range(3)]
    labels = [generator.integers(0, 2, 300) for _ in tables]
    for table, own_labels in zip(tables, labels, strict=True):
        table[:3, 0] = np.nan
        own_labels[:2] = 2
    scripts = [
        PausedScript(sum=table, mean_and_std=table, counts=own_labels, classes=[0, 1, 2])
        for table, own_labels in zip(tables, labels, strict=True)
    ]
    found = pool(scripts, min_cell=5)

    joined = np.concatenate(tables)
    expected = {
        "sum": np.nansum(joined, 0),
        "mean": np.nanmean(joined, 0),
        "std": np.nanstd(joined, 0, ddof=1),
        "counts": np.bincount(np.concatenate(labels)),
    }
    for name, values in expected.items():
        assert (np.abs(getattr(found, name) - values) <= found.error[name]).all()
    assert found.counts[2] == 0
    assert found.mean[1] == pytest.approx(expected["mean"][1], rel=1e-12)


@pytest.mark.guarantee
@pytest.mark.parametrize("min_cell", [1, 5, 8])
@pytest.mark.parametrize("size", [101, 104, 107])
def test_no_quantile_has_fewer_people_beyond_it_than_the_minimum(size, min_cell):
    values = np.arange(size, dtype=float)
    shares = np.arange(1, 200) / 200
    found = pool([PausedScript(quantiles=values, q=shares)], min_cell).quantiles

    released = found[~np.isnan(found)]
    assert len(released) > 100
    assert min((values < released.min()).sum(), (values > released.max()).sum()) >= max(5, min_cell)


@pytest.mark.guarantee
@pytest.mark.parametrize("min_cell", [1, 5])
def test_no_quantile_lies_among_the_many_rows_of_few_people(min_cell):
    generator = np.random.default_rng(0)
    people = np.repeat(np.arange(40), 50)
    values = generator.normal(0, 1, (2000, 2))
    values[people < 4, 0] += 20
    found = pool([PausedScript(quantiles=values, q=[0.5, 0.95], groups=people)], min_cell)

    assert np.isnan(found.quantiles[1, 0])
    assert found.quantiles[:, 1] == pytest.approx(np.quantile(values[:, 1], [0.5, 0.95]), abs=0.02)


@pytest.mark.guarantee
def test_the_second_pass_has_no_small_count():
    generator = np.random.default_rng(0)
    script = PausedScript(median=generator.normal(size=600), groups=generator.integers(0, 83, 600))
    _, second = passes([script], min_cell=5)
    counts = answer(second, script, min_cell=5)[HEAD:][-3 * LinearGrid.size :]
    assert counts[counts > 0].min() >= 5


@pytest.mark.guarantee
def test_a_bucket_has_the_values_of_enough_distinct_people():
    people = np.repeat(np.arange(23), 30)  # each has a value of their own
    script = PausedScript(median=people.astype(float), groups=people)
    _, second = passes([script], min_cell=5)
    counts = answer(second, script, min_cell=5)[-3 * LinearGrid.size : -2 * LinearGrid.size]
    assert counts[counts > 0].tolist() == [150, 150, 150, 240]


def test_windows_are_pooled_over_their_steps():
    generator = np.random.default_rng(0)
    windows = [generator.normal([[1], [50], [-3]], 2, (size, 3, 20)) for size in (30, 45)]
    found = pool([PausedScript(mean_and_std=it, median=it, column_axis=1) for it in windows], min_cell=1)

    joined = np.concatenate(windows)
    np.testing.assert_allclose(found.mean, joined.mean((0, 2))[:, None])
    np.testing.assert_allclose(found.median, np.median(joined, (0, 2))[:, None], atol=0.01)
