"""Identifies the rows of arrays by their content, so that the copies of a row are in one set.

These hashes are part of the split method ``hash``; see ``fl.data.identities``.

Shape letters: N examples, D distinct examples, F features.
"""

from __future__ import annotations

import hashlib
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import TensorDataset

from fl.data import identities
from fl.data.identities import U64, Identities

MAX_COLUMNS = 64
"""Wider rows are hashed one by one, which is faster for them than column by column."""

MIN_DISTINCT_ROWS = 10
MAX_SHARE = 0.1
"""A row that makes up more of a site's data, such as one of zeros, stands for many records."""


def can_identify(dataset: Any) -> bool:
    """Whether a dataset consists of dense tensors in memory."""
    if type(dataset) is not TensorDataset:
        return False
    return all(torch.is_tensor(it) and it.layout == torch.strided and not it.is_complex() for it in dataset.tensors)


def identify(dataset: TensorDataset) -> Identities:
    """Identify examples by their inputs, and by a target that is not a class.

    Equal rows share one identity if they are copies. If they can be equal by chance, as in a table of a few yes/no
    columns, they are divided in blocks, or the model would be evaluated only on values that it never saw.
    """
    *tensors, last = dataset.tensors
    has_classes = bool(tensors) and last.ndim == 1 and not last.is_floating_point()
    arrays = [_as_rows(tensor) for tensor in (tensors if has_classes else dataset.tensors)]
    hashes_N = _hashes(arrays[0])
    for array in arrays[1:]:
        hashes_N = identities.combine(hashes_N, _hashes(array))
    labels_N = last.cpu().numpy() if has_classes else np.zeros(len(hashes_N), np.int64)
    in_blocks = identities.of_content(hashes_N, labels_N)
    if np.array_equal(in_blocks.hashes_N, hashes_N):
        return in_blocks
    _, first_D, row_N, counts_D = np.unique(hashes_N, return_index=True, return_inverse=True, return_counts=True)
    is_rare_D = counts_D <= MAX_SHARE * len(hashes_N)
    if is_rare_D.sum() < MIN_DISTINCT_ROWS or not _are_copies(arrays, first_D[is_rare_D], counts_D[is_rare_D]):
        return in_blocks
    return Identities(np.where(is_rare_D[row_N], hashes_N, in_blocks.hashes_N), "content")


def _as_rows(tensor: torch.Tensor) -> npt.NDArray[Any]:
    values = tensor.detach().cpu().reshape(len(tensor), -1)
    return (values.float() if values.is_floating_point() else values).contiguous().numpy()


def _hashes(rows_NF: npt.NDArray[Any]) -> U64:
    if rows_NF.shape[1] <= MAX_COLUMNS:
        return identities.hash_columns(rows_NF.T, len(rows_NF))
    return np.frombuffer(b"".join(hashlib.sha256(row.data).digest()[:8] for row in rows_NF), "<u8").astype(np.uint64)


def _are_copies(arrays: list[npt.NDArray[Any]], first_D: npt.NDArray[Any], counts_D: npt.NDArray[Any]) -> bool:
    """Whether, with independent columns, a row would have less than one equal row among these."""
    shares_D = counts_D / counts_D.sum()
    expected = float(counts_D.sum())
    for array in arrays:
        for column_N in array.T:
            value_D = np.unique(column_N[first_D], return_inverse=True)[1]
            expected *= np.square(np.bincount(value_D, shares_D)).sum()
            if expected < 1:
                return True
    return False
