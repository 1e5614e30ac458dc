"""Groups of related examples, such as all visits of a patient or all images of an eye.

``fl.tasks.shards`` and ``fl.data.partitioning`` use this to split by group instead of by example. Otherwise one person
could be in both the training and the evaluation set, and the leakage would inflate the evaluation metrics.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import I64


class Groups:
    """An index of examples by group; groups are numbered from 0 in order of first appearance.

    Args:
        keys: The group key of each example, shape ``(N,)``; integers or strings.
    """

    def __init__(self, keys: npt.NDArray[Any]) -> None:
        _, first, key_of_example = np.unique(keys, return_index=True, return_inverse=True)
        group_of_key = np.empty(len(first), np.int64)
        group_of_key[np.argsort(first)] = np.arange(len(first))
        self.of_example: I64 = group_of_key[key_of_example]
        """The group number of each example, shape ``(N,)``."""
        self._sizes = np.bincount(self.of_example, minlength=len(first))
        self._ends = np.cumsum(self._sizes)
        self._by_group = np.argsort(self.of_example, kind="stable")

    def __len__(self) -> int:
        return len(self._sizes)

    def examples(self, groups: npt.ArrayLike) -> I64:
        """Return the sorted indices of the examples in the given groups."""
        chosen = np.asarray(groups, np.int64)
        sizes = self._sizes[chosen]
        shifts = self._ends[chosen] - np.cumsum(sizes)
        return np.sort(self._by_group[np.arange(sizes.sum()) + np.repeat(shifts, sizes)])

    def labels(self, labels: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Return the majority label of each group, given each example's label; ties go to the smallest label."""
        distinct_labels, label_codes = np.unique(labels, return_inverse=True)
        # Count each (group, label) pair, encoded as one integer, then take the most frequent pair of each group.
        pairs, counts = np.unique(self.of_example * len(distinct_labels) + label_codes, return_counts=True)
        pair_groups, pair_labels = np.divmod(pairs, max(1, len(distinct_labels)))
        order = np.lexsort((pair_labels, -counts, pair_groups))
        _, first = np.unique(pair_groups[order], return_index=True)
        majority: npt.NDArray[Any] = distinct_labels[pair_labels[order[first]]]
        return majority
