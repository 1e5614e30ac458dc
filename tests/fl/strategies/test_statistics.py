"""Batch normalisation statistics are averaged under every strategy, and bypass its server step."""

import math

import numpy as np
import pytest

from fl.arrays import Layout
from fl.strategies import create
from fl.strategies.blockwise import aggregate
from fl.strategies.statistics import find_running_statistics
from tests.support.strategies import updates_of

SIZE = 70_001
"""More than a tile, so that statistics span several."""

LAYOUT = Layout((("0.weight", (SIZE,)), ("1.running_mean", (SIZE,)), ("1.running_var", (SIZE,)), ("2.bias", (3,))))
COUNTS = (30, 10, 60)


def aggregated(name, rounds=3):
    """Return the model after some rounds, and the result of plain averaging."""
    random = np.random.default_rng(3)
    size = sum(math.prod(shape) for _, shape in LAYOUT.entries)
    strategy, state = create(name, {}), {}
    model_P = np.ones(size, np.float32)
    expected_P = model_P.astype(np.float64)
    for number in range(1, rounds + 1):
        updates_NP = random.normal(0, 0.01, (3, size)).astype(np.float32)
        expected_P += np.average(updates_NP.astype(np.float64), axis=0, weights=COUNTS)
        blocks = list(
            aggregate(
                strategy,
                model_P,
                updates_of(updates_NP, COUNTS),
                state,
                round=number,
                statistics=find_running_statistics(LAYOUT),
            )
        )
        model_P = np.concatenate([block.model for block in blocks])
        state = {key: np.concatenate([block.state[key] for block in blocks]) for key in strategy.state_names}
    return model_P, expected_P


@pytest.mark.parametrize("name", ["fedavg", "fedavgm", "fedadam", "fedyogi", "fedadagrad"])
def test_running_statistics_are_averaged_and_other_parameters_take_the_server_step(name):
    model_P, expected_P = aggregated(name)
    kept = slice(SIZE, 3 * SIZE)
    np.testing.assert_allclose(model_P[kept], expected_P[kept], atol=1e-6)
    is_plain = np.allclose(model_P[:SIZE], expected_P[:SIZE], atol=1e-5)
    assert is_plain == (name == "fedavg")


def test_a_variance_never_becomes_negative():
    layout = Layout((("running_mean", (2,)), ("running_var", (2,))))
    updates = updates_of(np.full((2, 4), -1.0, np.float32), (1, 1))
    (block,) = aggregate(
        create("fedavg", {}),
        np.full(4, 0.5, np.float32),
        updates,
        {},
        round=1,
        statistics=find_running_statistics(layout),
    )
    assert block.model.tolist() == [-0.5, -0.5, 0.0, 0.0]
