"""What a run's privacy will cost in accuracy, from a handful of numbers: before anybody trains.

The noise ratio R is the length of the noise on the mean gradient, in units of the longest gradient of one record:
``R = z √(n/m) √P / N``. What it costs was measured on handwritten digits with small networks.

Letters: n sites, m whose noise counts, P trained parameters, N training records, z noise multiplier.
"""

from __future__ import annotations

import dataclasses
import math

from fl.privacy.cost import Cost
from fl.privacy.grid import ALIGNED_RECORDS, Grid

GOOD_RATIO = 0.3
"""Up to here the noise costs a point of accuracy at most."""

LOSSES = (
    (GOOD_RATIO, "at most a point of accuracy"),
    (0.5, "1 to 3 points of accuracy"),
    (0.7, "2 to 5 points of accuracy"),
    (1.0, "5 to 12 points of accuracy"),
    (2.0, "12 to 25 points of accuracy"),
)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A run's noise, and what it does to a model and its metrics."""

    cost: Cost
    sites: int
    noisy_sites: int
    """m: how many sites' noise is in every sum for certain."""

    parameters: int
    """P: how many are trained."""

    examples: int
    """N: training records of all sites together."""

    metrics: int
    """How many metrics are told each round."""

    rounding: float
    """How much the grid adds to the noise: D/S, 1 or a little more."""

    @classmethod
    def of(
        cls,
        cost: Cost,
        *,
        sites: int,
        noisy_sites: int,
        parameters: int,
        examples: int,
        metrics: int,
        in_clear: bool,
        aligned: int = ALIGNED_RECORDS,
    ) -> Plan:
        """The plan of a run.

        Args:
            cost: Of the whole run.
            sites: n.
            noisy_sites: m; 1 if each site adds all noise.
            parameters: P.
            examples: N.
            metrics: How many are told.
            in_clear: Whether each site's vector goes alone, without masks.
            aligned: See ``Grid.of``.

        Raises:
            ConfigError: If there are too many sites and parameters for the grid.
        """
        grid = Grid.of(
            sites=1 if in_clear else sites,
            elements=parameters + metrics,
            noise_multiplier=cost.noise_multiplier,
            beta=cost.beta,
            noisy_sites=1 if in_clear else noisy_sites,
            aligned=aligned,
        )
        return cls(
            cost=cost,
            sites=sites,
            noisy_sites=noisy_sites,
            parameters=parameters,
            examples=examples,
            metrics=metrics,
            rounding=grid.sensitivity / grid.scale,
        )

    @property
    def over_centre(self) -> float:
        """How much more noise a sum has than if one trusted centre added it."""
        return math.sqrt(self.sites / self.noisy_sites) * self.rounding

    @property
    def noise(self) -> float:
        """Standard deviation of the noise on a sum, in records."""
        return self.cost.noise_multiplier * self.over_centre

    @property
    def ratio(self) -> float:
        """R."""
        return self.noise * math.sqrt(self.parameters) / self.examples

    @property
    def loss(self) -> str:
        """What R costs, in words."""
        return next((words for most, words in LOSSES if self.ratio <= most), "25 points of accuracy and more")

    @property
    def enough_examples(self) -> int:
        """How many records would make R good."""
        return math.ceil(self.examples * self.ratio / GOOD_RATIO)

    @property
    def few_parameters(self) -> int:
        """How many parameters would."""
        return int(self.parameters * (GOOD_RATIO / self.ratio) ** 2)

    def metric_error(self, limit: float, evaluated: int) -> float:
        """Standard deviation of a metric of one round that is told up to ``limit``, over so many records."""
        return math.sqrt(self.metrics) * self.noise * limit / max(1, evaluated)
