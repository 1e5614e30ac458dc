"""The server's half of SCAFFOLD; ``fl.tasks.trainer.scaffold`` is the sites' half.

Karimireddy, Kale, Mohri, Reddi, Stich, Suresh: SCAFFOLD: Stochastic Controlled Averaging for Federated Learning,
ICML 2020, Algorithm 1. S is the set of a round's survivors, and N the number of all sites.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Annotated, ClassVar

import numpy as np

from fl.arrays import F32
from fl.config.bounds import Positive, Range, check_bounds
from fl.strategies.averaging import FedAvg
from fl.strategies.base import RoundResult
from fl.updates.variables import Variable, Weighting


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Scaffold(FedAvg):
    """Control variates that correct client drift on non-IID data; doubles the traffic.

    ``x ← x + (η / |S|) Σᵢ Δᵢ`` and ``c ← c + (1 / N) Σᵢ Δcᵢ``, so that c stays the mean of all sites' variates cᵢ.
    As in the paper, all sites have the same weight.
    """

    name: ClassVar[str] = "scaffold"
    site_weighting: ClassVar[Weighting] = "uniform"
    site_method: ClassVar[str] = "scaffold"

    server_learning_rate: Positive = 1.0
    """η, the server learning rate."""

    control_clip: Annotated[float | None, Range(above=0, at_most=1e30)] = None
    """Maximum change per round of an element of a site's variate. Unset: a written ``secagg.clip``, or none."""

    def __post_init__(self) -> None:
        check_bounds(self, "strategy.")

    def site_options(self) -> Mapping[str, float]:
        """Turn off the proximal term that ``round.work = "equal_time"`` would add."""
        return {"proximal_mu": 0.0}

    def site_variables(self) -> Sequence[Variable]:
        """Return c, to which each site replies with Δcᵢ, and N."""
        control = Variable("control", shape="model", weighting="uniform", clip=self.control_clip)
        return control, Variable("num_sites", read_only=True)

    def step(self, update_T: F32, model_T: F32, state: Mapping[str, F32], scratch_RT: F32, round: int) -> None:
        """Add the scaled mean update to the model."""
        update_T *= np.float32(self.server_learning_rate)
        update_T += model_T

    def update_variables(self, values: Mapping[str, F32], result: RoundResult) -> Mapping[str, F32 | float]:
        """Update c. A new site starts with cᵢ = 0, so the sum of all variates stays the same when N grows."""
        previous = float(values["num_sites"])
        num_sites = max(previous, result.num_sites)
        total_P = previous * values["control"] + result.num_survivors * result.means["control"]
        return {"control": total_P / num_sites, "num_sites": num_sites}
