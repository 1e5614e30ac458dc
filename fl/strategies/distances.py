"""Byzantine-robust strategies based on distances between whole updates: Krum, Multi-Krum, geometric median.

Krum and Multi-Krum are Blanchard, El Mhamdi, Guerraoui, Stainer: Machine Learning with Adversaries:
Byzantine Tolerant Gradient Descent, NeurIPS 2017. The geometric median is RFA of Pillutla, Kakade,
Harchaoui: Robust Aggregation for Federated Learning, IEEE Transactions on Signal Processing 2022. Each result
is a weighted sum of the updates, and this module computes the weights. Distances are summed in float64 so that
no finite update causes an overflow.

Shape letters: N updates, T elements of a tile, R rows of scratch memory.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import statistics
from collections.abc import Sequence
from typing import ClassVar

import numpy as np

from fl.arrays import F32, F64
from fl.config.bounds import NonNegativeInt, Positive, PositiveInt, check_bounds
from fl.strategies.averaging import WeightedSum, example_shares, shares
from fl.strategies.base import Rule, Scan, Strategy, Tiles, Update

DISTANCE_ROWS = 3
"""Rows of scratch memory of ``_squared_distance``: float64 takes two."""


def _squared_distance(left_T: F32, right_T: F32, scratch_RT: F32) -> np.float64:
    """Return ``‖left − right‖²`` of a tile, float64."""
    difference_T, squares_T = scratch_RT[0], scratch_RT[1:3].reshape(-1).view(np.float64)
    np.subtract(left_T, right_T, out=difference_T)
    np.square(difference_T, out=squares_T, dtype=np.float64)
    return np.float64(np.add.reduce(squares_T))


def squared_distances(num_updates: int, scan: Scan) -> F64:
    """Compute the pairwise squared Euclidean distances in one pass; float64, shape ``(N, N)``."""
    pairs = list(itertools.combinations(range(num_updates), 2))

    def measure(tiles: Tiles, scratch_RT: F32) -> F64:
        rows_NT, others_RT = scratch_RT[:num_updates], scratch_RT[num_updates:]
        tiles.copy_to(rows_NT)
        return np.array([_squared_distance(rows_NT[i], rows_NT[j], others_RT) for i, j in pairs])

    distances_NN = np.zeros((num_updates, num_updates))
    for (i, j), distance in zip(pairs, scan(measure, scratch_rows=num_updates + DISTANCE_ROWS), strict=True):
        distances_NN[i, j] = distances_NN[j, i] = distance
    return distances_NN


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Krum(Strategy):
    """The single update that is closest to its neighbours.

    An update's score is the sum of its squared distances to the ``n − f − 2`` nearest updates, where n is the number of
    updates and f is ``num_malicious_sites``. The lowest score wins; ties go to the first in site order.
    """

    name: ClassVar[str] = "krum"

    num_malicious_sites: NonNegativeInt = 1
    """f, the number of malicious sites to tolerate. A round needs ``2 f + 3`` updates."""

    def __post_init__(self) -> None:
        check_bounds(self, "strategy.")

    def minimum_updates(self) -> int:
        """Return ``2 f + 3``."""
        return 2 * self.num_malicious_sites + 3

    def rule(self, updates: Sequence[Update], scan: Scan) -> Rule:
        """Return the mean of the updates with the lowest scores."""
        nearest = len(updates) - self.num_malicious_sites - 2
        distances_NN = np.sort(squared_distances(len(updates), scan), axis=1)  # column 0 is the self-distance
        scores_N = distances_NN[:, 1 : nearest + 1].sum(axis=1)
        chosen = set(np.argsort(scores_N, kind="stable")[: self._num_selected(len(updates))].tolist())
        return WeightedSum([1 / len(chosen) if i in chosen else 0.0 for i in range(len(updates))])

    def _num_selected(self, num_updates: int) -> int:
        return 1


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MultiKrum(Krum):
    """The unweighted mean of the updates with the lowest Krum scores.

    Flower weights them by ``num_examples``, which is self-reported. The resilience of m = n − f − 2 is
    shown in Damaskinos, El Mhamdi, Guerraoui, Guirguis, Rouault: AggregaThor, MLSys 2019.
    """

    name: ClassVar[str] = "multi_krum"

    num_selected_sites: PositiveInt | None = None
    """m, the number of updates to average. Unset: ``n − f − 2`` of n updates."""

    def minimum_updates(self) -> int:
        """Return ``2 f + 3`` or ``num_selected_sites``, whichever is larger."""
        return max(Krum.minimum_updates(self), self.num_selected_sites or 0)

    def _num_selected(self, num_updates: int) -> int:
        return self.num_selected_sites or num_updates - self.num_malicious_sites - 2


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GeometricMedian(Strategy):
    """The point with the smallest sum of distances to the updates.

    Smoothed Weiszfeld: ``βᵢ ← αᵢ / max(ν, ‖v − Δᵢ‖)``, ``v ← Σᵢ βᵢ Δᵢ / Σᵢ βᵢ``, with Δᵢ the update of site i and
    αᵢ its weight. It starts from the mean of the updates clipped to their median L2 norm; the authors' code starts from
    the plain mean, which one large update can dominate. It stops when no β changes by more than a relative 1e-4, or
    after ``max_iterations``, each of which reads all updates twice. It tolerates malicious sites with less than half of
    the total weight.
    """

    name: ClassVar[str] = "geometric_median"

    max_iterations: PositiveInt = 10
    """Maximum number of Weiszfeld iterations; the paper finds three enough in practice."""

    smoothing: Positive = 1e-6
    """ν, the lower bound on distances, which limits the weight of a very close update."""

    weighted: bool = False
    """Weight sites by ``num_examples``, as the paper does. Use it only if the reported counts can be trusted."""

    def __post_init__(self) -> None:
        check_bounds(self, "strategy.")

    def rule(self, updates: Sequence[Update], scan: Scan) -> Rule:
        """Return the weighted sum with the weights of the last iteration."""
        alphas = example_shares(updates) if self.weighted else [1 / len(updates)] * len(updates)
        norms = _distances([0.0] * len(updates), scan)
        clip_factors = [min(1.0, statistics.median(norms) / norm) if norm else 1.0 for norm in norms]
        weights = shares([alpha * factor for alpha, factor in zip(alphas, clip_factors, strict=True)])
        for _ in range(self.max_iterations):
            before, distances = weights, _distances(weights, scan)
            weights = shares([alpha / max(self.smoothing, d) for alpha, d in zip(alphas, distances, strict=True)])
            if all(math.isclose(new, old, rel_tol=1e-4) for new, old in zip(weights, before, strict=True)):
                break
        return WeightedSum(weights)


def _distances(weights: Sequence[float], scan: Scan) -> list[float]:
    """Compute each update's distance from the weighted sum of all updates, in one pass."""
    centre = WeightedSum(weights)

    def measure(tiles: Tiles, scratch_RT: F32) -> F64:
        centre_T, others_RT = scratch_RT[0], scratch_RT[1:]
        centre(tiles, centre_T, others_RT)
        return np.array([_squared_distance(tile_T, centre_T, others_RT) for tile_T in tiles.read()])

    return [math.sqrt(square) for square in scan(measure, scratch_rows=1 + DISTANCE_ROWS)]
