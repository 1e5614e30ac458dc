"""The rotation of thin transfers, against SciPy's Hadamard matrix."""

import hashlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy.linalg import hadamard

from fl.updates.rotation import PIECE, Rotation, pieces_of


@pytest.mark.parametrize("columns", [1, 6, 1023])
def test_it_is_a_signed_orthonormal_hadamard_matrix_and_restore_is_its_inverse(columns):
    values = np.random.default_rng(columns).normal(size=256 * columns).astype(np.float32)
    bits = np.unpackbits(np.frombuffer(hashlib.shake_128((7).to_bytes(8, "big")).digest(32 * columns), np.uint8))
    expected = hadamard(256) / 16 @ np.where(bits, -values, values).reshape(256, columns)
    rotation, rotated, restored = Rotation(7, PIECE), np.empty_like(values), np.empty(values.size - 5, np.float32)
    rotation.rotate(values, 4096.0, rotated)
    np.testing.assert_allclose(rotated / 4096, expected.ravel(), atol=3e-4)
    rotation.restore(np.rint(rotated), 1 / 4096, restored)
    np.testing.assert_allclose(restored, values[:-5], atol=1e-3)


def test_the_largest_integers_are_transformed_exactly_so_no_order_of_additions_matters():
    integers = np.random.default_rng(1).integers(32_000, 32_768, size=(256, 1023))
    restored = np.empty(PIECE, np.float32)
    Rotation(7, PIECE).restore(integers.astype(np.float32).ravel(), 16.0, restored)
    assert np.array_equal(np.abs(restored), np.abs(hadamard(256).astype(float) @ integers).ravel())


@pytest.mark.parametrize("changed", [np.s_[40:43], np.s_[:, 7]])
def test_a_few_rows_or_one_column_of_a_matrix_are_spread_over_the_piece(changed):
    matrix = np.zeros((512, 256), np.float32)
    matrix[changed] = 1.0
    (piece,) = pieces_of((matrix.size,))
    values = np.pad(matrix.ravel(), (0, piece.padded_size - matrix.size))
    Rotation(1, values.size).rotate(values.copy(), 1.0, values)
    assert np.abs(values).max() < 3.5 * np.sqrt(np.mean(values**2))


@given(st.lists(st.integers(0, 3 * PIECE), max_size=6))
def test_pieces_cover_each_tensor_in_order_with_little_padding(sizes):
    pieces = pieces_of(tuple(sizes))
    assert [piece.span.start for piece in pieces] == [0, *(piece.span.stop for piece in pieces)][:-1]
    assert [sum(piece.size for piece in pieces if piece.tensor == index) for index in range(len(sizes))] == sizes
    assert all(0 <= piece.padded_size - piece.size < 512 and piece.padded_size <= PIECE for piece in pieces)
