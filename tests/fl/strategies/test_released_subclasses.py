"""Server optimisers that were written for 0.1.0, whose hooks had other names."""

import numpy as np
import pytest

from fl.strategies import Update, aggregate
from fl.strategies.optimisers import AdaptiveStrategy, FedAdagrad


class Own(AdaptiveStrategy):
    state_names = ("second_moment",)

    def _move_moments(self, update_T, state, scratch_T):
        state["second_moment"][:] = update_T**2
        return 2 * update_T


class Doubled(FedAdagrad):
    def _move_moments(self, update_T, state, scratch_T):
        return 2 * super()._move_moments(update_T, state, scratch_T)


@pytest.mark.parametrize("strategy", [Own, Doubled])
def test_the_hook_of_0_1_0_is_called(strategy):
    update = Update(site="a", num_examples=1, vector_P=np.float32([3]))
    [block] = aggregate(strategy(), np.float32([0]), [update], {}, round=1)
    assert block.model[0] == pytest.approx(0.1 * 2 * 3 / (3 + 0.001))
