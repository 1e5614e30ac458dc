"""Computes the sums for metrics of classes from joined batches, because ties between scores span batches.

Shape letters: N examples, C classes.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fl.arrays import F64, I64
from fl.metrics import pooled, ranking

MAX_JOINED_VALUES = 1 << 22


class ClassSums:
    """The sums of one evaluation."""

    def __init__(self) -> None:
        self._batches: list[tuple[F64, I64]] = []
        self._num_values = 0
        self._sums: list[dict[str, float]] = []

    def add(self, names: Sequence[str], scores_NC: F64, targets_N: I64) -> None:
        """Add a batch; raises a ``TaskError`` if the shapes do not match."""
        pooled.check_scores(names, scores_NC, targets_N)
        if self._batches and (self._num_values > MAX_JOINED_VALUES or scores_NC.shape[1] != self._num_classes):
            self._sums.append(pooled.classification_sums(names, *self._joined()))
            self._batches = []
            self._num_values = 0
        self._batches.append((scores_NC, targets_N))
        self._num_values += scores_NC.size

    def result(self, names: Sequence[str]) -> tuple[dict[str, float], dict[str, float]]:
        """Return the site's own AUROC and AUPRC, as far as ``names`` has them and the scores are kept, and the sums."""
        if not self._batches:
            return {}, {}
        joined = self._joined()
        sums = pooled.add_sums([*self._sums, pooled.classification_sums(names, *joined)])
        return {} if self._sums else ranking.own_values(names, sums, *joined), sums

    @property
    def _num_classes(self) -> int:
        return int(self._batches[0][0].shape[1])

    def _joined(self) -> tuple[F64, I64]:
        scores, targets = zip(*self._batches, strict=True)
        return np.concatenate(scores), np.concatenate(targets)
