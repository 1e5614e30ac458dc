"""Empirical privacy audit: membership inference on canaries, records that are included in a run by a coin flip.

``simulations.privacy`` computes a membership score per canary. An audit can find bugs, but proves nothing. It yields:

* μ, the separation of included from excluded canaries in standard deviations. Gaussian noise with zCDP parameter ρ
  allows √(2ρ). This test is tight, but assumes Gaussian noise.
* A lower bound on ε from the number of correct guesses (Steinke, Nasr and Jagielski 2023). It is weak, but needs no
  assumptions.

Shape letters: K canaries.
"""

from __future__ import annotations

import dataclasses
import math
import statistics

import numpy as np
import numpy.typing as npt

FALSE_ALARM = 1e-6
"""Probability that a run with correct noise fails the audit."""

GUESSES, BOUND_DELTA, BOUND_ERROR = 50, 1e-9, 0.05
"""For the lower bound on ε: the number of canaries guessed, its δ, and the probability that it is too high."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Audit:
    """The result of an audit."""

    canaries: int
    mu: float
    """The measured μ."""
    error: float
    """The standard error of μ if the noise is correct."""
    allowed_mu: float
    right: int
    """Correct guesses out of ``GUESSES``."""

    @classmethod
    def of(cls, scores_K: npt.NDArray[np.float64], is_in_K: npt.NDArray[np.bool_], allowed_mu: float) -> Audit:
        """Compute the audit from membership scores; a higher score means more likely included."""
        inside, outside, number = scores_K[is_in_K], scores_K[~is_in_K], len(scores_K)
        variance = (inside.var() * len(inside) + outside.var() * len(outside)) / (number - 2)
        ranked = is_in_K[np.argsort(scores_K)]
        return cls(
            canaries=number,
            mu=float(inside.mean() - outside.mean()) / max(math.sqrt(variance), 1e-30),
            error=math.sqrt(1 / len(inside) + 1 / len(outside) + allowed_mu**2 / (2 * number)),
            allowed_mu=allowed_mu,
            right=int((~ranked[: GUESSES // 2]).sum() + ranked[-GUESSES // 2 :].sum()),
        )

    @property
    def max_mu(self) -> float:
        """The largest μ that passes."""
        return self.allowed_mu - statistics.NormalDist().inv_cdf(FALSE_ALARM) * self.error

    @property
    def passed(self) -> bool:
        """Whether the measured μ is within sampling error of the allowed μ."""
        return self.mu <= self.max_mu

    @property
    def epsilon_lower_bound(self) -> float:
        """The lower bound on ε: the guesses rule out any smaller value."""
        low, high = 0.0, 20.0
        for _ in range(40):
            middle = (low + high) / 2
            low, high = (middle, high) if self._p_value(middle) < BOUND_ERROR else (low, middle)
        return low

    def _p_value(self, epsilon: float) -> float:
        """Return an upper bound on the probability of this many correct guesses under this ε."""
        share = 1 / (1 + math.exp(-epsilon))
        each = [math.comb(GUESSES, k) * share**k * (1 - share) ** (GUESSES - k) for k in range(GUESSES + 1)]
        below = max((sum(each[self.right - i : self.right]) / i for i in range(1, self.right + 1)), default=0.0)
        return sum(each[self.right :]) + 2 * self.canaries * BOUND_DELTA * below
