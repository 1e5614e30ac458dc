"""The strategies FedAvg and FedProx, and the weighted sum on which other strategies build.

FedAvg is McMahan, Moore, Ramage, Hampson, Agüera y Arcas: Communication-Efficient Learning of Deep Networks
from Decentralized Data, AISTATS 2017. FedProx is Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith: Federated
Optimization in Heterogeneous Networks, MLSys 2020.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import ClassVar, Literal

import numpy as np

from fl.arrays import F32
from fl.config.bounds import NonNegative, check_bounds
from fl.errors import RunError
from fl.strategies.base import Rule, Scan, Strategy, Tiles, Update


class WeightedSum:
    """Computes ``Σᵢ wᵢ Δᵢ`` in float32, in the order of the updates. An update with weight 0 is not read."""

    scratch_rows = 1

    def __init__(self, weights: Sequence[float]) -> None:
        self._chosen = [i for i, weight in enumerate(weights) if weight]
        self._weights = [np.float32(weights[i]) for i in self._chosen]

    def __call__(self, tiles: Tiles, out_T: F32, scratch_RT: F32) -> None:
        """See ``Rule``."""
        if not self._chosen:
            out_T.fill(0.0)
        for nth, (tile_T, weight) in enumerate(zip(tiles.read(self._chosen), self._weights, strict=True)):
            if nth == 0:
                np.multiply(tile_T, weight, out=out_T)
            else:
                np.add(out_T, np.multiply(tile_T, weight, out=scratch_RT[0]), out=out_T)


def shares(values: Sequence[float]) -> list[float]:
    """Normalise values so that they sum to 1."""
    total = math.fsum(values)
    return [value / total for value in values]


def example_shares(updates: Sequence[Update]) -> list[float]:
    """Return each site's fraction of all examples.

    Raises:
        RunError: If no site has any.
    """
    if not any(update.num_examples for update in updates):
        raise RunError(
            f"none of the {len(updates)} sites that replied has any training examples",
            hint="check the sites' data with fl run show",
        )
    return shares([update.num_examples for update in updates])


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FedAvg(Strategy):
    """The mean of the updates, weighted by the number of examples.

    ``x ← x + Σᵢ (nᵢ / n) Δᵢ``, where nᵢ is the number of examples of site i, and n the total over all survivors.
    """

    name: ClassVar[str] = "fedavg"
    needs: ClassVar[Literal["mean", "updates"]] = "mean"

    def rule(self, updates: Sequence[Update], scan: Scan) -> Rule:
        """Return a weighted sum, which needs no scan of the updates."""
        return WeightedSum(example_shares(updates))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FedProx(FedAvg):
    """FedAvg with a proximal term that limits client drift on non-IID data.

    Each site minimises ``F(w) + (μ / 2) ‖w − x‖²``, where x is the global model. Aggregation is that of FedAvg.
    """

    name: ClassVar[str] = "fedprox"

    proximal_mu: NonNegative = 0.01
    """μ, the weight of the proximal term. The paper tries 0.001 to 1; 0 is FedAvg."""

    def __post_init__(self) -> None:
        check_bounds(self, "strategy.")

    def site_options(self) -> Mapping[str, float]:
        """Return ``proximal_mu`` for the training loop."""
        return {"proximal_mu": self.proximal_mu}
