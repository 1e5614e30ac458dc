"""The noise level of a private run, computed before any training; used by ``fl run privacy``.

The noise ratio ``R = z √(n/m) √P / N`` is the L2 norm of the noise on the mean gradient, relative to the clipping
norm. It does not predict accuracy.

Notation: n sites, m sites whose noise is guaranteed, P trained parameters, N training records, z noise multiplier.
"""

from __future__ import annotations

import dataclasses
import math

from fl.privacy.cost import Cost
from fl.privacy.quantisation import ALIGNED_RECORDS, Quantisation


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A run's noise level, and its effect on the metrics."""

    cost: Cost
    sites: int
    noisy_sites: int
    """m: the number of sites whose noise is guaranteed to be in every sum."""

    parameters: int
    """P: the number of trained parameters."""

    examples: int
    """N: training records of all sites together."""

    metrics: int
    """The number of metrics reported per round."""

    rounding: float
    """D/S: the factor by which quantisation increases the noise, 1 or slightly more."""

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
        """Compute the plan of a run.

        Args:
            cost: The cost of the whole run.
            sites: n.
            noisy_sites: m; 1 if each site adds all of the noise.
            parameters: P.
            examples: N.
            metrics: The number of reported metrics.
            in_clear: Whether each site's vector is sent unmasked.
            aligned: See ``Quantisation.of``.

        Raises:
            ConfigError: If there are too many sites and parameters to quantise.
        """
        grid = Quantisation.of(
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
    def noise_vs_central_dp(self) -> float:
        """The noise on a sum relative to central DP, where a trusted server adds it."""
        return math.sqrt(self.sites / self.noisy_sites) * self.rounding

    @property
    def noise(self) -> float:
        """Standard deviation of the noise on a sum, in records."""
        return self.cost.noise_multiplier * self.noise_vs_central_dp

    @property
    def ratio(self) -> float:
        """The noise ratio R."""
        return self.noise * math.sqrt(self.parameters) / self.examples

    def metric_error(self, limit: float, evaluated: int, divisor: float | None = None) -> float:
        """Return the standard deviation of one round's metric, clipped to ``limit``, over ``evaluated`` records.

        ``divisor`` is ``Terms.metric_divisor``; by default that of a run without a score histogram.
        """
        return (divisor or math.sqrt(self.metrics)) * self.noise * limit / max(1, evaluated)
