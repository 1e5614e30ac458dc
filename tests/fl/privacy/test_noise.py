"""Quantisation and discrete Gaussian noise: the distribution, the randomness, and the sensitivity bound.

The random tests are not seeded. A χ² test fails below p = 1e-6, which is its probability of failing by chance.
"""

from __future__ import annotations

import multiprocessing
import os
from functools import partial

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from fl.errors import ConfigError
from fl.privacy.cost import Cost
from fl.privacy.noise import BLOCK, DiscreteGaussian, decode, encode, keystream_bytes
from fl.privacy.quantisation import Quantisation
from fl.secagg.ciphers import cipher, fill
from fl.secagg.profiles import AES_SUITE
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee

COST = Cost.of(4.0, 1e-5, answers=63)


def keystream(key=None):
    return partial(fill, cipher(key or os.urandom(32), 0, AES_SUITE))


def grid_of(elements, sites=10, noisy_sites=None, z=COST.noise_multiplier, **options):
    return Quantisation.of(
        sites=sites,
        elements=elements,
        noise_multiplier=z,
        beta=COST.beta,
        noisy_sites=noisy_sites or sites * 6 // 10,
        **options,
    )


def draws(sigma, count=10**6):
    gaussian, stream = DiscreteGaussian.of(sigma), keystream()
    return np.concatenate([gaussian.draw(min(BLOCK, count - start), stream) for start in range(0, count, BLOCK)])


@pytest.mark.parametrize("sigma", [8.0, 100.0, 127.9, 128.0, 5_000.3, 50_000.0])
def test_samples_follow_the_discrete_gaussian(sigma):
    drawn = draws(sigma)
    edges = np.unique(np.floor(stats.norm.ppf(np.arange(1, 64) / 64) * sigma).astype(int))
    integers = np.arange(-int(13 * sigma), int(13 * sigma) + 1)
    likelihood = np.exp(-((integers / sigma) ** 2) / 2)
    expected = np.bincount(np.searchsorted(edges, integers), likelihood / likelihood.sum())
    found = np.bincount(np.searchsorted(edges, drawn), minlength=expected.size)
    assert stats.chisquare(found, expected * drawn.size).pvalue > 1e-6
    last_digits = np.bincount(drawn % 64, minlength=64)
    as_likely = np.bincount(integers % 64, likelihood / likelihood.sum())
    assert stats.chisquare(last_digits, as_likely * drawn.size).pvalue > 1e-6


def test_where_64_random_bits_end_on_a_threshold_the_next_64_decide():
    gaussian = DiscreteGaussian(50.0)
    threshold = gaussian._thresholds[600]
    first = np.array([threshold >> 64], np.uint64)
    for second, bucket in ((0, 600), (2**64 - 1, 601)):

        def stream(out, bits=second):
            out[:] = bits.to_bytes(8, "little")

        assert gaussian._bucket(first, stream) == [bucket]


def test_the_guaranteed_sites_add_the_required_noise():
    """The variance of a million elements is within 0.7 % of the required one, except with probability 1e-6."""
    grid = grid_of(10**6)
    total = np.zeros(10**6, np.uint32)
    for _ in range(6):  # the seventh to tenth add none
        total += encode(np.zeros(10**6), grid, keystream())
    assert total.view(np.int32).var() >= 0.993 * (COST.noise_multiplier * grid.sensitivity) ** 2


def test_a_sum_decodes_with_its_noise():
    rng = np.random.default_rng(1)
    grid = grid_of(5_000)
    vectors = rng.normal(0, 40, (10, 5_000))
    total = sum(encode(vector, grid, keystream()) for vector in vectors)
    error = decode(total, grid) - vectors.sum(0)
    assert error.std() == pytest.approx(COST.noise_multiplier * (10 / 6) ** 0.5, rel=0.1)


@settings(max_examples=50, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    grid=st.sampled_from([grid_of(elements, sites) for elements, sites in ((1, 3), (650, 10), (3_000, 60))]),
    key=st.binary(min_size=32, max_size=32),
)
def test_one_record_changes_the_integers_by_at_most_the_sensitivity(seed, grid, key):
    rng, elements = np.random.default_rng(seed), grid.elements
    others, record = rng.normal(0, 5, elements), rng.normal(0, 1, elements) * (rng.random(elements) < rng.random())
    record /= max(1e-9, np.linalg.norm(record))
    with_it, without = (encode(vector, grid, keystream(key)).view(np.int32) for vector in (others + record, others))
    assert np.linalg.norm(with_it.astype(float) - without) <= grid.sensitivity


def test_values_beyond_the_quantisation_range_are_clipped():
    grid = grid_of(2)
    sent = encode(np.array([1e12, -1e12]), grid, keystream()).view(np.int32)
    assert (np.abs(np.abs(sent) - grid.largest) < 13 * grid.sigma).all()
    assert 10 * (grid.largest + 12 * grid.sigma) < 2**31 + 10


def test_too_many_sites_and_parameters_to_quantise_are_refused():
    with raises_error(ConfigError, "quantisation_too_coarse", values=[400, 1000000]):
        grid_of(10**6, sites=400)


def test_noise_too_small_to_add_up_is_refused():
    with raises_error(ConfigError, "noise_too_small"):
        grid_of(10, sites=1000, noisy_sites=600, z=0.1)


def test_a_non_finite_vector_is_a_programming_error():
    with pytest.raises(ValueError, match="NaN"):
        encode(np.array([np.nan, 1.0]), grid_of(2), keystream())


def _draw_in_a_fork(results):
    grid = grid_of(100)
    results.put(encode(np.zeros(100), grid, keystream()).tolist())


def test_forked_processes_never_sample_the_same_noise():
    DiscreteGaussian.of(grid_of(100).sigma)  # the table is there before the fork
    fork = multiprocessing.get_context("fork")
    results = fork.Queue()
    children = [fork.Process(target=_draw_in_a_fork, args=(results,)) for _ in range(2)]
    for child in children:
        child.start()
    one, other = results.get(timeout=30), results.get(timeout=30)
    for child in children:
        child.join()
    assert one != other


def test_keystream_bytes_bounds_the_keystream_that_is_read():
    read = []
    stream = keystream()

    def counted(out):
        read.append(len(out))
        stream(out)

    encode(np.zeros(10**5), grid_of(10**5), counted)
    assert max(read) <= 128 << 10
    assert 0.9 * keystream_bytes(10**5) < sum(read) < keystream_bytes(10**5)


def draw_with(sigma, *words):
    """One sample from a stream that returns these numbers, one for each read."""
    remaining = iter(words)

    def stream(out):
        out[:] = next(remaining).to_bytes(len(out), "little")

    return int(DiscreteGaussian.of(sigma).draw(1, stream)[0])


def test_a_candidate_is_accepted_with_its_exact_relative_likelihood():
    """The rejections are too rare for the χ² test to see. At this σ, a bucket has two integers."""
    bucket, second_and_tested = int(stats.norm.cdf(3) * 2**64), 0xC0000001
    first = draw_with(128.0, bucket, 0)
    likelihood = stats.norm.pdf(first + 1, scale=128) / stats.norm.pdf(first, scale=128)
    limit = int((likelihood - 0.75) / 0.25 * 2**64)
    assert draw_with(128.0, bucket, second_and_tested, limit - 2**24) == first + 1
    assert draw_with(128.0, bucket, second_and_tested, limit + 2**24, bucket, 0) == first


def test_the_extreme_random_numbers_give_13_sigma():
    assert (draw_with(8.0, 0, 0, 0), draw_with(8.0, 2**64 - 1, 2**64 - 1, 0)) == (-104, 104)
