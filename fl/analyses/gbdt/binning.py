"""Finds the quantile bins of numeric columns from two sums of counts, for values of any magnitude.

Values are handled as keys: the bits of a float64 as an integer that has the same order, which is a piecewise linear
logarithm. The first sum counts the keys in 1,024 coarse buckets, and locates the bulk of the column. The second counts
them on a fine grid that divides each coarse bucket in proportion to its count, and that becomes geometrically finer
towards the bulk, for columns such as timestamps whose spread is tiny relative to their values. All of it is integer
arithmetic, so the bins do not depend on how the rows are divided among sites.

The bulk is the bitwise majority of the keys' Gray codes. Within a narrow cluster, the leading bits of a Gray code are
constant but for one, whose two values give mirror images in the cluster. Unlike a mean, it is not moved by outliers.

Shape letters: N rows, B coarse buckets, G fine buckets, E edges.
"""

from __future__ import annotations

import bisect
import sys

import numpy as np

from fl.arrays import F64, I64

LAST_EDGE = sys.float_info.max
COARSE_BUCKETS = 1024
COARSE_SIZE = COARSE_BUCKETS + 64
"""The counts of one column in the first sum: its buckets, and each bit of the Gray codes."""
MAX_PIECES = 4096
"""The most pieces into which a column's coarse buckets are divided."""
MAX_FINE_BUCKETS = 8192

_SHIFT = 54
_MAX_KEY = int(np.float64(LAST_EDGE).view(np.int64))
_OFFSETS = np.unique(np.arange(32, 64)[:, None] << np.arange(49) >> 5)
"""Distances from the bulk, 32 per octave, up to an eighth of its magnitude."""


def count_coarse(values_N: F64) -> I64:
    """Return a column's part of the first sum. Zeros are left out, so that they do not hide the other values."""
    keys_N = _keys(values_N[values_N != 0])
    unsigned_N = keys_N.view(np.uint64) ^ np.uint64(1 << 63)
    gray_N = (unsigned_N ^ unsigned_N >> np.uint64(1)).astype(">u8")
    bits = np.unpackbits(gray_N.view(np.uint8)).reshape(-1, 64).sum(axis=0, dtype=np.int64)
    return np.concatenate([np.bincount((keys_N >> _SHIFT) + COARSE_BUCKETS // 2, minlength=COARSE_BUCKETS), bits])


def plan_grid(coarse: I64) -> tuple[I64, float]:
    """Return the number of pieces of each coarse bucket, and the bulk of the column, from the first sum."""
    counts_B, bits = coarse[:COARSE_BUCKETS], coarse[COARSE_BUCKETS:]
    rows = max(1, int(counts_B.sum()))
    minimum = min(128, COARSE_BUCKETS // max(1, int(np.count_nonzero(counts_B))))
    pieces_B = np.where(counts_B > 0, minimum + counts_B * (MAX_PIECES - COARSE_BUCKETS) // rows, 0)
    key = int.from_bytes(np.packbits(np.logical_xor.accumulate(2 * bits > rows)).tobytes(), "big") - (1 << 63)
    return pieces_B, float(_values(np.array([min(max(key, -_MAX_KEY), _MAX_KEY)]))[0])


def fine_grid(pieces_B: I64, bulk: float) -> I64:
    """Return the first key of each fine bucket. Zero has its own bucket."""
    centre = _keys(np.array([bulk]))
    parts = [np.array([-_MAX_KEY, 0, 1]), centre, centre - _OFFSETS, centre + _OFFSETS]
    for bucket in np.flatnonzero(pieces_B).tolist():
        start, pieces = bucket - COARSE_BUCKETS // 2 << _SHIFT, int(pieces_B[bucket])
        parts.append(start + (1 << _SHIFT) // pieces * np.arange(pieces))
        parts.append(np.array([min(start + (1 << _SHIFT), _MAX_KEY)]))
    keys = np.sort(np.clip(np.concatenate(parts), -_MAX_KEY, _MAX_KEY))
    return np.concatenate([keys[:1], keys[1:][keys[1:] > keys[:-1]]])


def count_fine(values_N: F64, grid_G: I64, *, weights_N: I64 | None = None) -> I64:
    """Return a column's part of the second sum."""
    buckets_N = np.searchsorted(grid_G, _keys(values_N), side="right") - 1
    return np.bincount(buckets_N, None if weights_N is None else weights_N[~np.isnan(values_N)], len(grid_G))


def choose_edges(counts_G: I64, grid_G: I64, bins: int, min_rows: int) -> F64:
    """Return the inclusive upper edges of at most ``bins`` bins of similar counts, each of at least ``min_rows`` rows.

    A frequent value gets its own bin, and the remaining bins divide the other rows. An edge lies halfway between the
    occupied buckets on its two sides.
    """
    occupied = np.flatnonzero(counts_G)
    before = [0, *np.cumsum(counts_G[occupied]).tolist()]
    sizes = range(min_rows, max(min_rows, before[-1]) + 1)
    size = sizes[bisect.bisect_left(sizes, True, key=lambda size: len(_cuts(before, size, min_rows, bins)) < bins)]
    cuts = np.array(_cuts(before, size, min_rows, bins), np.int64)
    low_E, high_E = _values(grid_G[occupied[cuts - 1] + 1] - 1), _values(grid_G[occupied[cuts]])
    middle_E = low_E / 2 + high_E / 2
    return np.append(np.where((low_E < middle_E) & (middle_E < high_E), middle_E, low_E), LAST_EDGE)


def _cuts(before: list[int], size: int, min_rows: int, limit: int) -> list[int]:
    """Return the first bucket of up to ``limit`` further bins of ``size`` rows, given the rows before each bucket."""
    cuts: list[int] = []
    start = 0
    while len(cuts) < limit:
        end = min(bisect.bisect_left(before, before[start] + size), len(before) - 1)
        if end > start and before[end] - before[end - 1] >= size and before[end - 1] - before[start] >= min_rows:
            end -= 1
        if before[-1] - before[end] < min_rows:
            break
        cuts.append(start := end)
    return cuts


def _keys(values_N: F64) -> I64:
    known_N = values_N[~np.isnan(values_N)]
    magnitudes_N = np.minimum(np.abs(known_N).view(np.int64), _MAX_KEY)
    return np.where(known_N < 0, -magnitudes_N, magnitudes_N)


def _values(keys: I64) -> F64:
    values: F64 = np.sign(keys) * np.abs(keys).view(np.float64)
    return values
