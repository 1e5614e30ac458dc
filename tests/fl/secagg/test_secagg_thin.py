"""The thin encoding: no sum overflows, nothing is lost, and a site refuses terms that do not belong to its request."""

import dataclasses

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl.errors import ConfigError
from fl.secagg import thin_encoding
from fl.secagg.config import RoundConfig, decode_config
from fl.secagg.errors import PolicyError, UpdateError
from fl.secagg.policy import SitePolicy
from fl.secagg.thin_terms import ThinTerms
from fl.updates import LocalUpdate, Weigh
from fl.updates.base import Carried
from fl.updates.rotation import PIECE, pieces_of

SIZES = (700, 3, 9000)


def proposal(total, *, sizes=SIZES, scale=3.5, **changes):
    terms = ThinTerms(total=total, seed=5, ranges=(scale,) * len(pieces_of(sizes)))
    names = dict.fromkeys(("aggregator", "roster", "schema"), "0" * 64)
    fields = {"n_max": 10, "profile": "thin", "weight_cap": 10_000, "clips": (1e9,) * len(sizes), "thin": terms}
    return RoundConfig(run_id="run", round=2, attempt=1, sizes=sizes, **names, **(fields | changes))


def encode(config, values, examples, carried=None, key=0):
    """Return a site's integers without the trailer, its weight, and its new error."""
    errors = []
    update = LocalUpdate(
        vector_P=values,
        num_examples=examples,
        carried=carried or Carried(num_examples=examples),
        keep_error=lambda parts: errors.extend(part.copy() for part in parts),
    )
    sent = thin_encoding.Encoder(config, Weigh(config.weight_cap).at_site(update)).encode(bytes([key]) * 32)
    integers = sent.vector_P[: -config.ring.trailer].view(f"i{sent.vector_P.itemsize}")
    return integers.astype(np.int64), sent.weight, np.concatenate(errors)


def mean_of(config, sent):
    total = sum(integers for integers, _, _ in sent)
    assert np.abs(total).max() <= config.ring.largest
    return thin_encoding.decode(config, total.astype(config.ring.dtype), sum(weight for _, weight, _ in sent), None)


@given(
    examples=st.lists(st.integers(1, 3000), min_size=3, max_size=10),
    scale=st.sampled_from([1e-30, 0.01, 3.5, 500.0]),
    growth=st.sampled_from([1, 3]),
    profile=st.sampled_from(["thin", "packed16"]),
)
def test_the_mean_and_the_errors_add_up_to_the_weighted_mean_without_overflow(examples, scale, growth, profile):
    config = proposal(sum(examples), scale=scale, profile=profile)
    random = np.random.default_rng(sum(examples))
    updates = (random.normal(size=sum(SIZES)) + 0.1 * random.normal(size=(len(examples), sum(SIZES)))).astype("f4")
    earlier = (0.1 * random.normal(size=updates.shape)).astype("f4")
    sent = [
        encode(config, update, growth * size, Carried(error_P=error, num_examples=size))
        for update, error, size in zip(updates, earlier, examples, strict=True)
    ]
    left = np.average([error for _, _, error in sent], axis=0, weights=examples)
    expected = np.average(updates + earlier, axis=0, weights=examples)
    np.testing.assert_allclose(mean_of(config, sent) + left, expected, atol=1e-4)


@pytest.mark.parametrize("examples", [[100] * 3, [100] * 10, [1000, 1000, 1000, 10], [1000, 300, 100, 30, 10]])
def test_one_round_has_the_error_of_stochastic_rounding(examples):
    sizes = (PIECE + 1000,)
    config = proposal(sum(examples), sizes=sizes)
    updates = np.random.default_rng(1).standard_t(5, size=(len(examples), *sizes)).astype("f4") * np.float32(0.775)
    sent = [encode(config, update, size, key=key) for key, (update, size) in enumerate(zip(updates, examples))]  # noqa: B905
    error = mean_of(config, sent) - np.average(updates, axis=0, weights=examples)
    assert error.std() == pytest.approx(3.5 / 117 * np.sqrt(len(examples) / 6), rel=0.1)


def test_a_site_far_below_one_step_is_unbiased_and_an_unchanged_tensor_stays_exact():
    values = np.random.default_rng(2).normal(size=sum(SIZES)).astype("f4")
    values[:700] = 0
    config = proposal(1000)
    mean = np.mean([mean_of(config, [encode(config, values, 1, key=key)]) for key in range(100)], axis=0)
    assert mean @ values / (values @ values) == pytest.approx(1, abs=0.03)
    assert not mean[:700].any()


def test_a_site_refuses_what_it_cannot_encode_safely():
    config, values = proposal(30), np.ones(sum(SIZES), np.float32)
    with pytest.raises(UpdateError, match="not a training of a thin run"):
        thin_encoding.Encoder(config, LocalUpdate(vector_P=values, num_examples=10))
    with pytest.raises(UpdateError, match="weight in the previous round"):
        encode(config, values, 10, Carried())
    with pytest.raises(UpdateError, match="NaN"):
        encode(config, values * np.float32("nan"), 10)


def test_terms_are_checked_and_an_owner_can_refuse_them_in_any_ring():
    config = proposal(30, profile="packed16")
    assert decode_config(config.encode()) == config
    SitePolicy().check_proposal(config)
    with pytest.raises(PolicyError, match="proposes thin"):
        SitePolicy(profiles=("standard", "packed16")).check_proposal(config)
    for changes in ({"thin": ThinTerms(total=1, ranges=(1.0,))}, {"profile": "thin", "thin": None}):
        with pytest.raises(ConfigError, match="range"):
            dataclasses.replace(config, **changes)
