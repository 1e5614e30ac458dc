"""Groups of related examples, such as all visits of a patient or all images of an eye.

``fl.tasks.shards`` and ``fl.data.partitioning`` use this to split by group instead of by example. Otherwise one person
could be in both the training and the evaluation set, and the leakage would inflate the evaluation metrics.
"""

from __future__ import annotations

from collections.abc import Iterable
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
        _, first, by_key = np.unique(keys, return_index=True, return_inverse=True)
        number = np.empty(len(first), np.int64)
        number[np.argsort(first)] = np.arange(len(first))
        self._of: I64 = number[by_key]
        """The group of each example."""
        starts = np.cumsum(np.bincount(self._of, minlength=len(first)))[:-1]
        self._members = np.split(np.argsort(self._of, kind="stable"), starts) if len(first) else []

    def __len__(self) -> int:
        return len(self._members)

    def examples(self, groups: Iterable[int]) -> I64:
        """Return the sorted indices of the examples in the given groups."""
        return np.sort(np.concatenate([np.empty(0, np.int64), *(self._members[group] for group in groups)]))

    def labels(self, labels: npt.NDArray[Any]) -> npt.NDArray[Any]:
        """Return the majority label of each group; ties go to the smallest label."""
        names, codes = np.unique(labels, return_inverse=True)
        pairs, counts = np.unique(self._of * len(names) + codes, return_counts=True)
        groups, code = np.divmod(pairs, max(1, len(names)))
        order = np.lexsort((code, -counts, groups))
        _, first = np.unique(groups[order], return_index=True)
        chosen: npt.NDArray[Any] = names[code[order[first]]]
        return chosen
