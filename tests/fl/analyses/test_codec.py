from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl.analyses.codec import BITS, Integers, Moments, Reals, pack_float64, unpack_float64
from fl.secagg.profiles import MAX_SITES, profile_named


@given(st.lists(st.floats(-(2.0**47), 2.0**47, exclude_min=True, exclude_max=True), min_size=1, max_size=6))
def test_the_sum_of_reals_is_the_correctly_rounded_sum_of_their_fixed_point_values(values):
    field = Reals(1)
    exact = sum(Fraction(round(Fraction(value) * 2**48), 2**48) for value in values)
    assert field.decode(sum(field.encode([value]) for value in values)).tolist() == [float(exact)]


@given(st.integers(1, 50), st.data())
def test_the_sum_of_integers_is_exact(bits, data):
    values = data.draw(st.lists(st.integers(1 - 2**bits, 2**bits - 1), min_size=1, max_size=6))
    field = Integers(1, bits)
    assert field.decode(sum(field.encode([value]) for value in values)).tolist() == [sum(values)]


@pytest.mark.parametrize(("field", "value"), [(Integers(1, 50), 1 - 2**50), (Reals(1), np.nextafter(2.0**47, 0))])
def test_the_largest_values_of_the_largest_cohort_fit_the_ring(field, value):
    digits = field.encode([value])
    assert np.abs(digits).max() == 2**BITS - 1 <= profile_named("standard").q_max(MAX_SITES)
    assert np.array_equal(digits.astype(np.float32), digits)
    assert field.decode(digits * MAX_SITES).tolist() == [value * MAX_SITES]


@pytest.mark.parametrize(
    ("field", "values"),
    [
        (Reals(1), [2.0**47]),
        (Reals(1), [np.nan]),
        (Reals(1), [-np.inf]),
        (Integers(1, 19), [-(2**19)]),
        (Integers(1), [np.nan]),
        (Moments(1), [[np.inf]]),
    ],
)
def test_a_value_out_of_range_is_never_saturated(field, values):
    with pytest.raises(OverflowError):
        field.encode(values)


@pytest.mark.parametrize(("field", "values"), [(Integers(1), [0.5]), (Reals(2), [1.0]), (Moments(2), [1.0, 2.0])])
def test_values_of_the_wrong_type_or_shape_are_refused(field, values):
    with pytest.raises(ValueError):
        field.encode(values)


@pytest.mark.parametrize(("scale", "shift"), [(1, 0), (1e9, 0), (1e-9, 0), (1, 1e9), (1e-140, 0), (1e140, 0)])
def test_moments_equal_those_of_the_pooled_column_at_any_scale(scale, shift):
    values = np.random.default_rng(1).normal(3, 1, 50) * scale + shift
    columns = np.stack([values, np.full(50, np.nan), np.full(50, 0.1)], axis=1)
    field = Moments(3)
    counts, means, deviations = field.decode(sum(field.encode(part) for part in np.split(columns, [0, 1, 20])))
    assert counts.tolist() == [50, 0, 50]
    assert means == pytest.approx([values.mean(), 0, 0.1], rel=1e-15, abs=0)
    assert deviations == pytest.approx([(values - shift).std(ddof=1), 0, 0], rel=1e-12, abs=0)


def test_float64_values_are_stored_exactly_as_finite_float32():
    values = np.array([[0.1, -np.inf], [5e-324, -0.0]])
    words = pack_float64(values)
    assert words.dtype == np.float32
    assert np.isfinite(words).all()
    assert unpack_float64(words).tobytes() == values.tobytes()
    assert unpack_float64(pack_float64(0.3)) == 0.3
