"""Counts the people in cells, for every minimum that protects them.

Distinct people cannot be added over cells, because a person may be in several. Where cells are merged later, each row
therefore counts as a share of its person. The shares in any union of cells are a lower bound of its people, which is
exact if no person also has rows outside it.

Shape letters: N rows.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import I64

SHARE_BITS = 20
PERSON = 1 << SHARE_BITS
"""The sum of one person's shares. Shares are integers, so that their sums do not depend on the order of the rows."""


def distinct(people_N: npt.NDArray[Any]) -> int:
    """Return the number of distinct people. It sorts, because a plain ``np.unique`` hashes, which is much slower."""
    ordered_N = np.sort(people_N)
    return int(np.count_nonzero(ordered_N[1:] != ordered_N[:-1])) + min(1, len(ordered_N))


def count(cells_N: I64, people_N: npt.NDArray[Any], num_cells: int = 0) -> I64:
    """Return the number of distinct people in each cell."""
    first = np.unique(_pairs(cells_N, people_N), return_index=True)[1]
    return np.bincount(cells_N[first], minlength=num_cells)


def shares(people_N: npt.NDArray[Any], within_N: I64 | int = 0) -> I64:
    """Return each row's share of its person, rounded up. A person counts once for each value of ``within_N``."""
    _, places_N, rows = np.unique(_pairs(within_N, people_N), return_inverse=True, return_counts=True)
    return -(-PERSON // rows[places_N])


def _pairs(cells_N: I64 | int, people_N: npt.NDArray[Any]) -> I64:
    return cells_N * len(people_N) + np.unique(people_N, return_inverse=True)[1]
