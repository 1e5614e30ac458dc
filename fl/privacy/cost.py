"""What answers cost: ρ, which adds up, and ε, which people understand.

ρ is zero-concentrated differential privacy (Bun and Steinke 2016). An answer whose noise is z times what a record moves
costs ``1/(2 z²)``, the costs of all answers add, and ``epsilon_of`` says what their sum means. The conversion is that
of Canonne, Kamath and Steinke 2020.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import statistics

ROUNDING_SHARE = 0.001
"""The part of δ that pays for unlucky rounding: see ``fl.privacy.grid``."""

UNLUCKY = 1e-30
"""Most that one answer takes of it. A ledger adds ρ alone, at its owner's δ: this stays nothing over any number of
runs, whatever δ they name, for 0.04 % more noise at ten sites."""

_GOLDEN = (math.sqrt(5) - 1) / 2


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """What a run costs each record, and the noise that this buys."""

    rho: float
    """ρ of the whole run: of all its answers."""

    answers: int
    """How many answers at most hang on a record: rounds that it takes part in, and spare ones."""

    delta: float
    """The run's δ, of which ``beta`` is spent on rounding."""

    @classmethod
    def of(cls, epsilon: float, delta: float, answers: int) -> Cost:
        """The cost of a run that may tell ``epsilon`` at ``delta`` about a record, in so many answers.

        Example:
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
        """z: the standard deviation of the noise on a sum, in units of the most that one record moves it."""
        return math.sqrt(self.answers / (2 * self.rho))

    @property
    def beta(self) -> float:
        """β: how likely the rounding of one answer may be unluckier than the grid allows for."""
        return min(UNLUCKY, ROUNDING_SHARE * self.delta / self.answers)


@functools.lru_cache(maxsize=256)
def epsilon_of(rho: float, delta: float) -> float:
    """ε at ``delta`` of answers that cost ``rho`` together.

    Args:
        rho: ρ, at least 0.
        delta: δ, between 0 and 1.

    Example:
        >>> round(epsilon_of(60 / (2 * 9**2), 1e-5), 3)  # 60 answers with 9 times a record's reach as noise
        3.983
    """
    if not (0 <= rho < math.inf and 0 < delta < 1):
        raise ValueError(f"no ε for rho {rho} and delta {delta}")
    if rho == 0:
        return 0.0
    log_delta = math.log(delta)

    def at(log_order: float) -> float:
        above_1 = math.exp(log_order)  # Rényi's order, less one
        order = 1 + above_1
        return order * rho + math.log(above_1 / order) - (log_delta + math.log(order)) / above_1

    # The function falls to its one minimum, then rises. Any order gives a true ε, so to miss the best is safe.
    low, high = -20.0, 60.0
    for _ in range(80):
        left, right = high - _GOLDEN * (high - low), low + _GOLDEN * (high - low)
        if at(left) < at(right):
            high = right
        else:
            low = left
    return max(0.0, at((low + high) / 2))


def rho_of(epsilon: float, delta: float) -> float:
    """The largest ρ that means no more than ``epsilon`` at ``delta``: the inverse of ``epsilon_of``.

    Args:
        epsilon: ε, above 0.
        delta: δ, between 0 and 1.

    Example:
        >>> round(rho_of(4.0, 1e-5), 4)
        0.3731
    """
    if not 0 < epsilon < math.inf:
        raise ValueError(f"no rho for epsilon {epsilon}")
    low, high = 0.0, epsilon  # ρ-zCDP says at least ρ
    while epsilon_of(high, delta) <= epsilon:
        high *= 2
    while (middle := (low + high) / 2) not in (low, high):
        low, high = (middle, high) if epsilon_of(middle, delta) <= epsilon else (low, middle)
    return low


def found_of_100(rho: float) -> float:
    """How many of 100 records in the data the best guesser names, who wrongly names 1 of 100 that are not in it.

    Without noise that can be all 100; somebody who knows nothing names 1.

    Args:
        rho: ρ of everything that was told; the noise is taken for Gaussian.

    Example:
        >>> [round(found_of_100(rho_of(epsilon, 1e-5))) for epsilon in (1, 2, 4, 8)]
        [2, 3, 7, 22]
    """
    normal = statistics.NormalDist()
    return 100 * normal.cdf(math.sqrt(2 * rho) + normal.inv_cdf(0.01))
