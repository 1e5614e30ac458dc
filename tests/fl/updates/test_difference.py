"""A site that applies a difference gets the centre's bytes, which are within half a step of the exact model."""

import io

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl.arrays import Layout, file_header
from fl.updates import difference


def transfer(sizes, old, new, exact=()):
    """Return the difference, the old model's file, and the centre's rounded model as a file and as a vector."""
    layout = Layout(tuple((str(index), (size,)) for index, size in enumerate(sizes)))
    header, file, rounded = file_header(layout, {"round": "2"}), io.BytesIO(), new.copy()
    writer = difference.DifferenceWriter(file, header, layout, exact)
    for start in range(0, old.size, 1 << 19):
        writer.round(old[start : start + (1 << 19)], rounded[start : start + (1 << 19)])
    writer.finish("old", "new")
    return file.getvalue(), file_header(layout) + old.tobytes(), header + rounded.tobytes(), rounded


def applied(old_file, content):
    out = io.BytesIO()
    difference.apply(io.BytesIO(old_file), io.BytesIO(content), out.write)
    return out.getvalue()


@given(st.lists(st.tuples(st.integers(1, 1500), st.integers(-44, 37)), min_size=1, max_size=5), st.integers(0, 99))
def test_tensors_of_any_scale_keep_their_own_precision_and_buffers_are_exact(tensors, seed):
    random, sizes = np.random.default_rng(seed), [size for size, _ in tensors]
    scales = np.repeat([10.0**exponent for _, exponent in tensors], sizes)
    old, new = (random.normal(size=(2, sum(sizes))) * scales).astype(np.float32)
    content, old_file, new_file, rounded = transfer(sizes, old, new, exact=[0])
    assert applied(old_file, content) == new_file
    assert rounded[: sizes[0]].tobytes() == new[: sizes[0]].tobytes()
    for before, after, got in zip(*(np.split(it, np.cumsum(sizes)[:-1]) for it in (old, new, rounded)), strict=True):
        peak = np.abs(after.astype(float) - before).max()
        assert np.abs(got.astype(float) - after).max() <= peak / 250 + np.spacing(np.abs(after).max())


def test_a_large_model_takes_a_byte_for_each_parameter_as_numpy_rounds_it(tmp_path):
    old, change = np.random.default_rng(1).normal(size=(2, 1_200_128)).astype(np.float32)
    change[512:1024] = 0
    content, old_file, new_file, rounded = transfer([old.size], old, old + change)
    assert applied(old_file, content) == new_file
    assert len(content) < 1.02 * old.size
    assert rounded[512:1024].tobytes() == old[512:1024].tobytes()
    blocks = change[1024:].reshape(-1, 256).astype(float)
    steps = np.abs(blocks).max(axis=1, keepdims=True) / 127
    assert np.isclose((rounded - old)[1024:], (np.rint(blocks / steps) * steps).ravel(), atol=1e-5).mean() > 0.9999
    (tmp_path / "whole").write_bytes(content)
    (tmp_path / "torn").write_bytes(content[:100])
    assert [difference.digests_in(tmp_path / name) for name in ("whole", "torn", "none")] == [
        ("old", "new"),
        None,
        None,
    ]


@pytest.mark.parametrize("length", [0, 5, 100, 700])
def test_a_truncated_difference_is_a_value_error(length):
    content, old_file, *_ = transfer([1024], np.zeros(1024, np.float32), np.ones(1024, np.float32))
    with pytest.raises(ValueError, match="buffer"):
        applied(old_file, content[:length])
