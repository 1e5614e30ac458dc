"""The model of the task ``gbdt``: regression trees whose leaf values add up to a prediction.

Shape letters: N rows, C columns, T trees, I internal nodes and L leaves of a tree, F features.
"""

from __future__ import annotations

import dataclasses

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import pack_float64, unpack_float64
from fl.arrays import F32, F64, I64, Arrays
from fl.errors import TaskError
from fl.system.text import counted

MAX_DEPTH = 10
NO_SPLIT = -1
"""The column of a node that sends all rows to its left child."""

_BLOCK = 1 << 15
"""Pairs of a tree and a row that are evaluated together, so that the temporary arrays stay in the CPU cache."""

Bools = npt.NDArray[np.bool_]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Forest:
    """Complete binary trees of one depth. The prediction is ``base + scale * (sum of one leaf of each tree)``.

    Nodes are numbered level by level: the children of node ``i`` are ``2i + 1`` (left) and ``2i + 2``, and node
    ``I + j`` is leaf ``j``, where ``I = L - 1 = 2**depth - 1``. A row with the value ``x`` in a node's column goes left

    * always, if the column is ``NO_SPLIT``;
    * if ``x`` is missing and ``missing_left`` is set;
    * if ``x == threshold`` in a categorical column, where ``x`` is the index into the listed values, or their number
      for any other value;
    * if ``x <= threshold`` in any other column. The comparison needs float64.

    Each attribute is a float32 tensor of the same name in a model file. ``threshold``, ``base`` and ``scale`` are
    stored by ``pack_float64``, which adds an axis of length 4. The file has no row counts or Hessians, because they
    help to reconstruct the training data.

    Attributes:
        categorical: Whether each of ``task.columns`` is categorical, shape ``(C,)``.
        column: The index of each node's column, shape ``(T, I)``.
        threshold: Finite numbers in the column's own unit, shape ``(T, I)``.
        missing_left: Whether missing values go left, shape ``(T, I)``.
        leaf: The leaf values, which include the learning rate, shape ``(T, L)``.
        base: The prediction without trees: a log-odds, or the mean of the target.
        scale: The unit of the leaf values; 1 for a classifier.
    """

    categorical: Bools
    column: I64
    threshold: F64
    missing_left: Bools
    leaf: F32
    base: float
    scale: float

    @classmethod
    def empty(cls, categorical_C: Bools, trees: int, depth: int, *, base: float, scale: float) -> Forest:
        """Return trees without splits, which predict ``base``."""
        shape = (trees, (1 << depth) - 1)
        return cls(
            categorical=categorical_C,
            column=np.full(shape, NO_SPLIT, np.int64),
            threshold=np.zeros(shape),
            missing_left=np.zeros(shape, np.bool_),
            leaf=np.zeros((trees, 1 << depth), np.float32),
            base=base,
            scale=scale,
        )

    def __len__(self) -> int:
        return len(self.leaf)

    def __getitem__(self, trees: slice) -> Forest:
        parts = {name: getattr(self, name)[trees] for name in ("column", "threshold", "missing_left", "leaf")}
        return dataclasses.replace(self, **parts)

    @property
    def depth(self) -> int:
        """The number of splits on a path from the root to a leaf."""
        return int(self.leaf.shape[1]).bit_length() - 1

    def to_arrays(self) -> dict[str, F32]:
        """Return the tensors of the model file."""
        plain = {
            name: np.array(getattr(self, name), np.float32)
            for name in ("categorical", "column", "missing_left", "leaf")
        }
        return plain | {name: pack_float64(getattr(self, name)) for name in ("threshold", "base", "scale")}

    @classmethod
    def from_arrays(cls, arrays: Arrays) -> Forest:
        """The inverse of ``to_arrays``. Other tensors are ignored.

        Raises:
            TaskError: If a tensor is missing, has the wrong shape or has an invalid value.
        """
        leaf_TL = read_tensor(arrays, "leaf", (None, None))
        trees, leaves = leaf_TL.shape
        if not trees or leaves not in [2 << level for level in range(MAX_DEPTH)]:
            raise invalid_tensor("leaf")
        nodes = (trees, leaves - 1)
        categorical_C = read_integers(arrays, "categorical", (None,), 0, 1).astype(np.bool_)
        scale = float(read_float64(arrays, "scale", ()))
        if scale <= 0:
            raise invalid_tensor("scale")
        if not len(categorical_C):
            raise invalid_tensor("categorical")
        return cls(
            categorical=categorical_C,
            column=read_integers(arrays, "column", nodes, NO_SPLIT, len(categorical_C) - 1),
            threshold=read_float64(arrays, "threshold", nodes),
            missing_left=read_integers(arrays, "missing_left", nodes, 0, 1).astype(np.bool_),
            leaf=leaf_TL,
            base=float(read_float64(arrays, "base", ())),
            scale=scale,
        )

    def predict(self, values_NC: F64) -> F64:
        """Return the log-odds or the predicted value of each row, from columns as in ``Rows.matrix``."""
        return self.base + self.scale * self.apply(values_NC)[0]

    def apply(self, values_NC: F64, last: int = 0) -> tuple[F64, I64]:
        """Return each row's sum of leaf values, and its leaf in the ``last`` trees, shape ``(last, N)``."""
        if values_NC.shape[1] != len(self.categorical):
            raise TaskError(
                f"the trees use {counted(len(self.categorical), 'column')}, but task.columns has {values_NC.shape[1]}",
                public=True,
            )
        trees, leaves = self.leaf.shape
        features = _Features(self)
        rows = max(1, min(len(values_NC), _BLOCK // max(trees, len(features.column_F) // 8)))
        # Node i of tree t is at t * L + i + 1, so that a child's position is twice its parent's, less t * L.
        offsets = np.pad(features.feature_TI * rows, ((0, 0), (1, 0))).ravel()
        thresholds = np.pad(features.threshold_TI, ((0, 0), (1, 0))).ravel()
        roots_T1 = np.arange(trees)[:, None] * leaves
        sum_N, leaf_TN = np.zeros(len(values_NC)), np.zeros((last, len(values_NC)), np.int64)
        for start in range(0, len(values_NC), rows):
            block_NC = values_NC[start : start + rows]
            block, row_N = features.compute(block_NC, rows).ravel(), np.arange(len(block_NC))
            node_TN = np.repeat(roots_T1 + 1, len(row_N), axis=1)
            for _ in range(self.depth):
                place_TN = offsets.take(node_TN, mode="clip")
                place_TN += row_N
                is_right_TN = block.take(place_TN, mode="clip") > thresholds.take(node_TN, mode="clip")
                node_TN += node_TN
                node_TN -= roots_T1
                node_TN += is_right_TN
            node_TN -= leaves
            sum_N[start : start + rows] = self.leaf.take(node_TN).sum(axis=0, dtype=np.float64)
            leaf_TN[:, start : start + rows] = (node_TN - roots_T1)[trees - last :]
        return sum_N, leaf_TN


class _Features:
    """Derived columns without missing values, which reduce every kind of split to ``feature > threshold``."""

    def __init__(self, forest: Forest) -> None:
        column_TI = np.maximum(forest.column, 0)
        is_category_TI = forest.categorical[column_TI]
        # A complex number holds both parts of the key, and sorts much faster than the rows of a matrix.
        keys_TI = 2 * column_TI + forest.missing_left + 1j * np.where(is_category_TI, forest.threshold, 0)
        keys_F, feature = np.unique(keys_TI, return_inverse=True)
        self.column_F, missing_left_F = np.divmod(keys_F.real.astype(np.int64), 2)
        self._fill_F1 = np.where(missing_left_F, -np.inf, np.inf)[:, None]
        self._is_category_F = forest.categorical[self.column_F]
        self._category_F1 = keys_F.imag[self._is_category_F, None]
        self.feature_TI = feature.reshape(column_TI.shape)
        threshold_TI = np.where(is_category_TI, 0.5, forest.threshold)
        self.threshold_TI = np.where(forest.column == NO_SPLIT, np.inf, threshold_TI)

    def compute(self, values_NC: F64, rows: int) -> F64:
        """Return the features, padded to the shape ``(F, rows)``."""
        values_FN = np.pad(values_NC, ((0, rows - len(values_NC)), (0, 0))).T[self.column_F]
        is_missing_FN = np.isnan(values_FN)
        values_FN[self._is_category_F] = values_FN[self._is_category_F] != self._category_F1
        return np.where(is_missing_FN, self._fill_F1, values_FN)


def read_tensor(arrays: Arrays | None, name: str, shape: tuple[int | None, ...]) -> F32:
    """Return a finite tensor of a shape in which ``None`` matches any length, or raise ``TaskError``."""
    tensor = arrays.get(name) if arrays else None
    if (
        tensor is None
        or tensor.ndim != len(shape)
        or any(wanted not in (None, found) for wanted, found in zip(shape, tensor.shape, strict=True))
        or not np.isfinite(tensor).all()
    ):
        raise invalid_tensor(name)
    return np.asarray(tensor, np.float32)


def read_integers(arrays: Arrays | None, name: str, shape: tuple[int | None, ...], low: int, high: int) -> I64:
    """As ``read_tensor``, for integers from ``low`` to ``high``."""
    tensor = read_tensor(arrays, name, shape)
    if not ((low <= tensor) & (tensor <= high) & (tensor == np.rint(tensor))).all():
        raise invalid_tensor(name)
    return tensor.astype(np.int64)


def read_float64(arrays: Arrays | None, name: str, shape: tuple[int | None, ...]) -> F64:
    """As ``read_tensor``, for numbers that ``pack_float64`` has stored."""
    values = unpack_float64(read_integers(arrays, name, (*shape, 4), 0, 0xFFFF).astype(np.float32))
    if not np.isfinite(values).all():
        raise invalid_tensor(name)
    return values


def invalid_tensor(name: str) -> TaskError:
    """Return the error for a tensor that fails validation."""
    return TaskError(f"the tensor {name} of the boosted trees is missing or invalid", public=True)
