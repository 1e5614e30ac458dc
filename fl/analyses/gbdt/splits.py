"""Finds the best split of each node from its histogram, with the gain of Chen and Guestrin (2016, equation 7).

Shape letters: C columns, K cells of a histogram, O open nodes, S statistics (gradient, Hessian, count).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from fl.analyses.gbdt.histograms import UNIT
from fl.analyses.gbdt.trees import Bools
from fl.arrays import F64, I64

MIN_GAIN = 1e-6
"""A smaller gain is rounding error."""

NO_CATEGORY = -1.0
"""The threshold that separates only the missing values of a categorical column."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Split:
    """A node's test as in ``Forest``, its gain, and the statistics of the rows on each side, shape ``(S,)``."""

    column: int
    threshold: float
    missing_left: bool
    gain: float
    left: I64
    right: I64


class SplitFinder:
    """Tries each bin as an upper bound, or each category against the rest, with missing values on either side."""

    def __init__(self, edges: Sequence[F64], categorical_C: Bools, *, l2: float, min_leaf: int) -> None:
        self._l2, self._min_leaf = l2, min_leaf
        widths_C = np.array([len(part) + 1 for part in edges])
        self._column_K = np.repeat(np.arange(len(edges)), widths_C)
        self._missing_K = (np.cumsum(widths_C) - 1)[self._column_K]
        self._first_K = self._missing_K + 1 - widths_C[self._column_K]
        self._is_category_K = categorical_C[self._column_K]
        self._is_missing_K = self._missing_K == np.arange(widths_C.sum())
        index_K = np.where(self._is_missing_K, NO_CATEGORY, np.arange(widths_C.sum()) - self._first_K)
        edge_K = np.concatenate([np.append(part, part[-1]) for part in edges])
        self._threshold_K = np.where(self._is_category_K, index_K, edge_K)

    def find(self, histograms_SOK: I64) -> list[Split | None]:
        """Return each node's best split, or ``None`` if no split has a gain and enough rows on both sides."""
        known_SOK = np.where(self._is_missing_K, 0, histograms_SOK)
        missing_SOK = histograms_SOK[:, :, self._missing_K]
        total_SO1 = histograms_SOK[:, :, : self._missing_K[0] + 1].sum(axis=2, keepdims=True)
        # The running sum may wrap around, which the difference undoes.
        running_SOK = np.cumsum(known_SOK, axis=2)
        below_SOK = running_SOK - (running_SOK - known_SOK)[:, :, self._first_K]
        chosen_SOK = np.where(self._is_category_K, known_SOK, below_SOK)
        # The model names no category for a few rows, not even together with missing values.
        is_rare_OK = self._is_category_K & ~self._is_missing_K & (known_SOK[2] < self._min_leaf)
        right_OK, left_OK = (
            np.where(is_rare_OK, -np.inf, self._gain(left, total_SO1 - left))
            for left in (chosen_SOK, chosen_SOK + missing_SOK)
        )
        gain_OK = np.maximum(right_OK, left_OK) - self._score(total_SO1)
        splits: list[Split | None] = []
        for node, cell in enumerate(gain_OK.argmax(axis=1).tolist()):
            if not gain_OK[node, cell] > MIN_GAIN:
                splits.append(None)
                continue
            missing_S, missing_left = missing_SOK[:, node, cell], left_OK[node, cell] > right_OK[node, cell]
            left_S = chosen_SOK[:, node, cell] + missing_left * missing_S
            right_S = total_SO1[:, node, 0] - left_S
            splits.append(
                Split(
                    column=int(self._column_K[cell]),
                    threshold=float(self._threshold_K[cell]),
                    # Without missing values to learn from, they follow the majority.
                    missing_left=bool(missing_left if missing_S[2] else left_S[2] > right_S[2]),
                    gain=float(gain_OK[node, cell]),
                    left=left_S,
                    right=right_S,
                )
            )
        return splits

    def _gain(self, left_SOK: I64, right_SOK: I64) -> F64:
        is_allowed_OK = np.minimum(left_SOK[2], right_SOK[2]) >= self._min_leaf
        return np.where(is_allowed_OK, self._score(left_SOK) + self._score(right_SOK), -np.inf)

    def _score(self, sums_SOK: I64) -> F64:
        score_OK: F64 = np.square(sums_SOK[0] * UNIT) / (np.maximum(sums_SOK[1], 1) * UNIT + self._l2)
        return score_OK
