"""The wide encoding: its accuracy, its size, and what its sums reveal."""

import os

import numpy as np
import pytest

from fl.errors import ConfigError
from fl.secagg import wide_encoding
from fl.secagg.errors import PolicyError, UpdateError
from fl.secagg.policy import SitePolicy
from fl.secagg.profiles import WIDE_CLIP
from tests.support.errors import raises_error
from tests.support.secagg.federation import Federation

SETTINGS = {"sizes": (3, 16, 5, 16), "clips": (1.0, WIDE_CLIP, 1.0, WIDE_CLIP), "wide": (1, 3)}
IS_WIDE = np.repeat([False, True, False, True], SETTINGS["sizes"])


@pytest.mark.parametrize("profile", ["standard", "packed16"])
@pytest.mark.parametrize("dropout", ["", "mask", "unmask"])
def test_values_from_a_millionth_to_a_billion_keep_the_precision_of_float32(profile, dropout):
    federation = Federation(5, settings=SETTINGS | {"profile": profile, "weight_cap": 10_000})
    for update in federation.updates.values():
        update[IS_WIDE] = (2 + update[IS_WIDE]) * np.outer([1, -1], np.logspace(-6, 9, 16)).ravel()
    result = federation.run({dropout: federation.names[:1]})
    updates = np.array([federation.updates[name] for name in result.survivors], np.float64)
    expected = np.average(updates, axis=0, weights=[federation.num_examples[name] for name in result.survivors])
    np.testing.assert_allclose(result.mean_P[IS_WIDE], expected[IS_WIDE], rtol=2e-7)
    np.testing.assert_allclose(result.mean_P[~IS_WIDE], expected[~IS_WIDE], atol=federation.bound(result.survivors))
    assert result.side.clipped == 0


@pytest.mark.parametrize("count", [3, 4, 7])
def test_values_beyond_the_range_do_not_carry_into_their_neighbours(count):
    only_wide = {"clips": (WIDE_CLIP,), "wide": (0,), "weight_cap": 0}
    federation = Federation(count, parameters=4, settings=only_wide)
    for update in federation.updates.values():
        update[:] = 1e20, 0, -1e20, 0
    result = federation.run()
    np.testing.assert_allclose(result.mean_P, [WIDE_CLIP, 0, -WIDE_CLIP, 0], rtol=2e-7)


def test_every_word_of_a_wide_element_is_masked():
    federation = Federation(3, parameters=4000, settings={"clips": (WIDE_CLIP,), "wide": (0,)})
    for update in federation.updates.values():
        update[:] = 0
    federation.run()
    for vector in federation.vectors.values():
        bits = np.unpackbits(vector[federation.server.config.narrow_length :].view(np.uint8)).reshape(-1, 96)
        assert np.abs(bits.mean(axis=0) - 0.5).max() < 0.05  # six standard deviations


def test_a_sum_does_not_show_how_its_value_was_divided_among_the_sites():
    config = Federation(3).config(sizes=(1,), clips=(WIDE_CLIP,), wide=(0,))

    def total(*fields):
        vectors = [np.frombuffer(bytes(4 * config.narrow_length) + n.to_bytes(12, "little"), "<u4") for n in fields]
        summed = vectors[0].copy()
        wide_encoding.add(config, summed, vectors[1])
        return summed.tolist()

    assert total(2**64 - 1, 1) == total(2**63, 2**63) == total(2**64, 0)


def test_the_low_bits_of_a_large_value_hide_a_small_one():
    config = Federation(3).config(sizes=(4000,), clips=(WIDE_CLIP,), wide=(0,))
    encoded = wide_encoding.encode(config, np.full(4000, 1e9, np.float32), 1.0, os.urandom)
    bits = np.unpackbits(encoded.view(np.uint8), bitorder="little").reshape(-1, 96)
    assert np.abs(bits[:, :59].mean(axis=0) - 0.5).max() < 0.06  # bit 59 is worth 64, the spacing of float32 at 1e9


@pytest.mark.parametrize(
    ("parameters", "statistics"),
    [(11_689_512, 9_600), (25_557_032, 53_120), (272_474, 1_568)],
    ids=["ResNet-18", "ResNet-50", "ResNet-20"],
)
def test_the_upload_of_a_resnet_grows_by_less_than_two_percent(parameters, statistics):
    federation, sizes = Federation(3), (parameters, statistics)
    before = federation.config(sizes=sizes, clips=(1.0, 1.0))
    assert federation.config(sizes=sizes, clips=(1.0, WIDE_CLIP), wide=(1,)).length < 1.02 * before.length
    assert b"wide" not in before.encode()


def test_the_wide_encoding_cannot_bypass_max_clip():
    federation = Federation(3)
    with raises_error(PolicyError, key="secagg.max_clip"):
        SitePolicy(max_clip=100.0).check_proposal(federation.config(**SETTINGS))
    for wide in ((0,), (3, 1), (1, 1), (-1,), (4,), ()):
        with pytest.raises(ConfigError, match="wide"):
            federation.config(**SETTINGS | {"wide": wide})


def test_a_buffer_that_is_not_finite_is_refused():
    federation = Federation(3, settings=SETTINGS)
    federation.updates[federation.names[0]][4] = np.nan
    with pytest.raises(UpdateError, match="NaN"):
        federation.run()
