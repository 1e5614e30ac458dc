"""The bins of the score histograms behind the AUROC and the AUPRC.

Scores in one bin count as ties. The default bins suit log odds. Scores of another unit or offset crowd a few of them,
so the centre then divides the crowded bins at the pooled quantiles, and the sites evaluate again. Each such pass
narrows a crowded bin up to 2,048-fold.

Equal scores are true ties, which no pass can separate. Each site therefore also reports how many of its own ties are
between unequal scores.

Shape letters: N examples, K bins, E edges between bins.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from fl.arrays import F64, I64
from fl.errors import ConfigError

BINS, BINS_PER_UNIT = 2048, 128
"""Bins in total, and default bins per unit of ``asinh(log odds)``. A bin is 1/128 wide near even odds, and 1/27 at odds
of 1 to 100."""

TOLERANCE = 0.001
"""How far ties between unequal scores may move an AUROC."""

AUPRC_TOLERANCE = 0.005

FEW_PAIRS = 8
"""A small set nearly always has some such ties. These few need no further pass: they are far below its error."""

MAX_MERGED_TIES = 0.02
"""Merged bins (``data.min_cell``) are ties at any width. Then only this share of a site's pairs counts as crowded."""

MAX_THRESHOLD_TIES = 0.005
"""The share of a site's pairs that may be unequal and in one bin of the histograms from which a threshold is read."""

MAX_PASSES = 7

TOO_COARSE = f"so many unequal scores share a bin that their order could change it by more than {TOLERANCE}"

Edges = Mapping[str, Sequence[float]]
"""By the number of a class, the ascending edges between its bins. A class without an entry has the default bins."""

_GAP_WEIGHT = 5
"""Merging moves scores to their neighbours, so an empty range between two bins may hold about this many."""

_MAGNITUDES = np.array([0.0, 1e-30, 1e30, 1e308]).view(np.int64).astype(np.float64)
_POSITIONS = np.array([0.0, 0.1, 1.1, 1.2])
"""A bin is divided evenly in the bit patterns of its floats, which needs no unit. Extreme magnitudes count less."""

_current: contextvars.ContextVar[Edges | None] = contextvars.ContextVar("score_edges", default=None)
_uses_own: contextvars.ContextVar[bool] = contextvars.ContextVar("own_score_edges", default=False)


@contextlib.contextmanager
def using(edges: Edges | None) -> Iterator[None]:
    """Use the centre's bins in the enclosed evaluation.

    Raises:
        ConfigError: If they are not ascending, so that a bin would not be a range of scores.
    """
    for edges_E in map(np.asarray, (edges or {}).values()):
        if (
            not (edges_E.ndim == 1 and len(edges_E) < BINS and np.isfinite(edges_E).all())
            or (np.diff(edges_E) < 0).any()
        ):
            raise ConfigError("the request has invalid bins for the scores", public=True)
    token = _current.set(edges)
    try:
        yield
    finally:
        _current.reset(token)


@contextlib.contextmanager
def using_own() -> Iterator[None]:
    """Let the enclosed evaluation choose its bins. Its histograms then cannot be added to others."""
    token = _uses_own.set(True)
    try:
        yield
    finally:
        _uses_own.reset(token)


def default_bins(scores_N: F64) -> I64:
    """Return the bin of each score as log odds."""
    bins_N = np.floor(np.arcsinh(scores_N) * BINS_PER_UNIT + BINS / 2)
    return np.clip(bins_N, 0, BINS - 1).astype(np.int64)


def default_centres() -> F64:
    """Return the log odds in the middle of each default bin."""
    return np.sinh((np.arange(BINS) + 0.5 - BINS / 2) / BINS_PER_UNIT)


def default_edges() -> F64:
    """Return the log odds between the default bins."""
    return np.sinh((np.arange(1, BINS) - BINS / 2) / BINS_PER_UNIT)


def bins_of(label: int, scores_N: F64) -> I64:
    """Return the bin of each score of a class in the running evaluation."""
    edges_E: Sequence[float] | F64 | None = (_current.get() or {}).get(str(label))
    if _uses_own.get() and len(scores_N):
        edges_E = np.unique(scores_N)[1:]
        if len(edges_E) >= BINS:
            edges_E = np.quantile(scores_N, np.arange(1, BINS) / BINS, method="higher")
    if edges_E is None:
        return default_bins(scores_N)
    return np.searchsorted(edges_E, scores_N, side="right").astype(np.int64)


def ties(bins_N: I64, scores_N: F64) -> tuple[float, float]:
    """Sum over the examples the share of the others that are in the same bin: all, and those with another score."""

    def shares(counts: I64) -> float:
        return float(counts @ (counts - 1.0)) / max(1, len(bins_N) - 1)

    in_same_bin = shares(np.bincount(bins_N))
    return in_same_bin, in_same_bin - shares(np.unique(scores_N, return_counts=True)[1])


def unequal_shares(counts_K: F64, unequal_share: float) -> F64:
    """Divide the overall share of ties that are between unequal scores among the bins. True ties fill the largest."""
    order_K = np.argsort(counts_K, kind="stable")
    pairs_K = (counts_K * (counts_K - 1))[order_K]
    left_K = unequal_share * pairs_K.sum() - (np.cumsum(pairs_K) - pairs_K)
    shares_K = np.empty(len(counts_K))
    shares_K[order_K] = np.clip(left_K / np.maximum(pairs_K, 1), 0, 1)
    return shares_K


def is_too_coarse(positives_K: F64, negatives_K: F64, unequal_share: float, *, few_pairs: int) -> bool:
    """Whether the order within bins could move an area too far. ``unequal_share`` of the ties are not true ones.

    Each bin may be in its worst order, but different bins err independently, and two standard deviations are allowed.
    """
    pairs = float(positives_K.sum() * negatives_K.sum())
    unordered_K = positives_K * negatives_K * unequal_shares(positives_K + negatives_K, unequal_share)
    if np.linalg.norm(unordered_K) > max(TOLERANCE * pairs, min(few_pairs, pairs / 10)):
        return True
    # A crowded bin among the highest scores matters more to the AUPRC.
    ranks_K = np.maximum(np.cumsum((positives_K + negatives_K)[::-1])[::-1], 1)
    moves_K = unordered_K / ranks_K / positives_K.sum()
    return bool(np.linalg.norm(moves_K[unordered_K > few_pairs]) > AUPRC_TOLERANCE)


def at_quantiles(counts_K: F64, edges_E: Sequence[float] | None) -> tuple[float, ...]:
    """Return new edges that divide a histogram evenly, given its own ``edges_E``, or none for the default."""
    own_E = default_edges() if edges_E is None else np.asarray(edges_E)
    bounds = _position(np.concatenate([[-np.inf], own_E, [np.inf]]))
    occupied = np.flatnonzero(counts_K[: len(own_E) + 1] > 0)
    if not len(occupied):
        return tuple(own_E.tolist())
    counts = counts_K[occupied]
    gaps = (np.diff(occupied) > 1) * np.minimum(counts[:-1], _GAP_WEIGHT)
    weights = np.column_stack([np.append(0, gaps), counts]).ravel()
    knots = np.column_stack([bounds[occupied], bounds[occupied + 1]]).ravel()
    positions_E = np.interp(np.linspace(0, weights.sum(), BINS - 1), np.cumsum(weights), knots)
    return tuple(np.unique(_score(positions_E)).tolist())


def _position(scores: F64) -> F64:
    patterns = np.abs(scores).view(np.int64).astype(np.float64)
    return np.asarray(np.sign(scores) * np.interp(patterns, _MAGNITUDES, _POSITIONS))


def _score(positions: F64) -> F64:
    patterns = np.interp(np.abs(positions), _POSITIONS, _MAGNITUDES).astype(np.int64)
    return np.asarray(np.sign(positions) * patterns.view(np.float64))
