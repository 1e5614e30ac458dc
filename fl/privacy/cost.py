"""Privacy accounting with zero-concentrated differential privacy (zCDP; Bun and Steinke 2016).

An answer is one noised release by a site. With noise multiplier z it costs ``ρ = 1/(2 z²)``, and the costs of all
answers add up. ``epsilon_of`` converts the total to (ε, δ) as in Canonne, Kamath and Steinke 2020. Sites and the server
both use this module, through ``fl.privacy.terms``.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import statistics

ROUNDING_SHARE = 0.001
"""The fraction of δ reserved for stochastic rounding that exceeds the sensitivity; see ``fl.privacy.quantisation``."""

MAX_BETA = 1e-30
"""Upper limit of β per answer. The ledger only adds ρ, at the owner's δ, so β must stay negligible over any number of
runs with any δ. This costs 0.04 % more noise with ten sites."""

_GOLDEN = (math.sqrt(5) - 1) / 2


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """A run's privacy cost per record, and the noise multiplier that follows from it."""

    rho: float
    """ρ of the whole run, summed over its answers."""

    answers: int
    """Maximum number of answers that depend on one record: its rounds plus the spare rounds."""

    delta: float
    """The run's δ, of which ``beta`` is spent on rounding."""

    squared_norm: int = 1
    """The squared L2 norm by which one record can change a sum; above 1 if it may be in both of a site's sets."""

    @classmethod
    def of(cls, epsilon: float, delta: float, answers: int) -> Cost:
        """Return the cost of a run that is (``epsilon``, ``delta``)-DP over this many answers.

        Examples:
            >>> cost = Cost.of(4.0, 1e-5, 63)
            >>> round(cost.noise_multiplier, 2)
            9.19
        """
        return cls(rho=rho_of(epsilon, (1 - ROUNDING_SHARE) * delta), answers=answers, delta=delta)

    @property
    def each(self) -> float:
        """ρ of one answer."""
        return self.rho / self.answers

    @property
    def noise_multiplier(self) -> float:
        """z: the standard deviation of the noise on a sum, divided by the L2 norm of one clipped example."""
        return math.sqrt(self.squared_norm * self.answers / (2 * self.rho))

    @property
    def beta(self) -> float:
        """β: the probability that rounding one answer exceeds the assumed sensitivity."""
        return min(MAX_BETA, ROUNDING_SHARE * self.delta / self.answers)


@functools.lru_cache(maxsize=256)
def epsilon_of(rho: float, delta: float) -> float:
    """Convert a total zCDP cost ``rho`` to ε at ``delta``.

    Args:
        rho: ρ, at least 0.
        delta: δ, between 0 and 1.

    Examples:
        >>> round(epsilon_of(60 / (2 * 9**2), 1e-5), 3)  # 60 answers with noise multiplier 9
        3.983
    """
    if not (0 <= rho < math.inf and 0 < delta < 1):
        raise ValueError(f"cannot compute ε for rho {rho} and delta {delta}")
    if rho == 0:
        return 0.0
    log_delta = math.log(delta)

    def at(log_order: float) -> float:
        above_1 = math.exp(log_order)  # the Rényi order minus 1
        order = 1 + above_1
        return order * rho + math.log(above_1 / order) - (log_delta + math.log(order)) / above_1

    # Golden-section search for the single minimum. Every order gives a valid ε, so an inexact minimum is safe.
    low, high = -20.0, 60.0
    for _ in range(80):
        left, right = high - _GOLDEN * (high - low), low + _GOLDEN * (high - low)
        if at(left) < at(right):
            high = right
        else:
            low = left
    return max(0.0, at((low + high) / 2))


def rho_of(epsilon: float, delta: float) -> float:
    """Return the largest ρ that satisfies (``epsilon``, ``delta``)-DP; the inverse of ``epsilon_of``.

    Args:
        epsilon: ε, above 0.
        delta: δ, between 0 and 1.

    Examples:
        >>> round(rho_of(4.0, 1e-5), 4)
        0.3731
    """
    if not 0 < epsilon < math.inf:
        raise ValueError(f"cannot compute rho for epsilon {epsilon}")
    low, high = 0.0, epsilon  # the ε of ρ-zCDP is usually at least ρ
    while epsilon_of(high, delta) <= epsilon:
        high *= 2
    while (middle := (low + high) / 2) not in (low, high):
        low, high = (middle, high) if epsilon_of(middle, delta) <= epsilon else (low, middle)
    return low


def attack_tpr_percent(rho: float) -> float:
    """Return the true positive rate, in percent, of the best membership inference attack at 1 % false positives.

    Without noise it can be 100; random guessing achieves 1.

    Args:
        rho: The total zCDP cost of all releases, assuming Gaussian noise.

    Examples:
        >>> [round(attack_tpr_percent(rho_of(epsilon, 1e-5))) for epsilon in (1, 2, 4, 8)]
        [2, 3, 7, 22]
    """
    normal = statistics.NormalDist()
    return 100 * normal.cdf(math.sqrt(2 * rho) + normal.inv_cdf(0.01))
