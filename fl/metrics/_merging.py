"""The allowance in an AUROC's interval for sites that merge the small counts of their score histograms.

Merging moves scores to the median of their neighbours. That hides the tails, in which the classes overlap, so the AUROC
is too high and varies less. A site estimates both effects from its merged bins alone, which reveals nothing new: it
spreads the rows of each bin over the placements between its neighbours, and the outer ones as far as 0 and 1.

Shape letters: B merged bins, N examples of one class.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import numpy as np

from fl.arrays import F64, I64
from fl.metrics import _influence, pooled

SHARE_OF_SHIFT = 0.5
"""Tails that reach 0 and 1 overstate the shift: about threefold for normal scores."""


@dataclasses.dataclass(frozen=True, slots=True)
class Allowance:
    """One site's part, or the sum of all."""

    shift: float = 0.0
    """How far the AUROC of the exact scores may be from that of the merged ones."""
    variance: float = 0.0


def of_site(cells: Mapping[str, I64], totals: pooled.Sums, movable_rows: float) -> Allowance:
    """Return a site's part. At most ``movable_rows`` of a merged bin came from other bins; the rest are ties."""
    shift = 0.0
    variance = 0.0
    for side in _influence.sides_of_auroc(totals):
        bins_B, counts_B = np.unique(cells[str(side.label)][side.members(cells)], return_counts=True)
        order = slice(None, None, 1 if side.is_positive else -1)
        moves_N = _moves(side.placements_K[bins_B][order], counts_B[order]) / (side.num_curves * side.size)
        weights_N = np.repeat(np.minimum(1, movable_rows / counts_B[order]), counts_B[order])
        shift += SHARE_OF_SHIFT * float(weights_N @ moves_N)
        variance += float(weights_N @ moves_N**2)
    return Allowance(shift, variance)


def _moves(placements_B: F64, counts_B: I64) -> F64:
    """Return how far each row is from its bin's placement, once the rows are spread. The placements ascend."""
    total = int(counts_B.sum())
    ranks_B = np.cumsum(counts_B) - counts_B / 2
    spread_N = np.interp(np.arange(total) + 0.5, [-0.5, *ranks_B, total + 0.5], [0.0, *placements_B, 1.0])
    return np.asarray(spread_N - np.repeat(placements_B, counts_B), np.float64)
