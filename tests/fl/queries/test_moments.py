from fractions import Fraction

import numpy as np
import pytest

from fl.queries import moments


@pytest.mark.parametrize("orders", [0, 10, 300])
@pytest.mark.parametrize("shift", [0, 1e9])
def test_the_sums_of_many_values_equal_those_of_fsum_alone(orders, shift, monkeypatch):
    random = np.random.default_rng(0)
    values_N = shift + random.normal(size=1023) * 10.0 ** random.uniform(-orders, orders, 1023)
    found = moments.sums(values_N)
    monkeypatch.setattr(moments, "_FEW_VALUES", len(values_N))
    assert found == moments.sums(values_N)


def test_large_values_that_cancel_leave_the_exact_sum_of_the_small_ones():
    values_N = np.tile([1e100, 0.1, -1e100, 0.0], 200)
    assert moments.sums(values_N)[0] == 200 * Fraction(0.1) * 2**moments.FLOAT_UNIT
