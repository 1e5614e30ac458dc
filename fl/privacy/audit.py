"""What canaries show: records that were in a run or not by a coin, and a score that guesses it.

An audit finds errors; it proves nothing. Two measures are made of the scores:

* μ, by how many standard deviations those that were in stand out. Gaussian noise of cost ρ allows √(2ρ). It is sharp,
  and assumes that the noise is Gaussian.
* A lower bound on ε from how many guesses are right (Steinke, Nasr and Jagielski 2023). It is weak, and
  assumes nothing.

Shape letters: K canaries.
"""

from __future__ import annotations

import dataclasses
import math
import statistics

import numpy as np
import numpy.typing as npt

FALSE_ALARM = 1e-6
"""How often an audit fails a run whose noise is right."""

GUESSES, BOUND_DELTA, BOUND_ERROR = 50, 1e-9, 0.05
"""Of the bound: on how many canaries a guess is made, the δ at which it holds, and how often it is too high."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Audit:
    """The outcome."""

    canaries: int
    mu: float
    """As measured."""
    error: float
    """Its standard error, if the noise is right."""
    allowed_mu: float
    right: int
    """Of ``GUESSES``."""

    @classmethod
    def of(cls, scores_K: npt.NDArray[np.float64], is_in_K: npt.NDArray[np.bool_], allowed_mu: float) -> Audit:
        """What scores show, which are higher for canaries that were in."""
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
    def most_mu(self) -> float:
        """Beyond this the audit fails."""
        return self.allowed_mu - statistics.NormalDist().inv_cdf(FALSE_ALARM) * self.error

    @property
    def passed(self) -> bool:
        """Whether the canaries stand out no more than chance explains."""
        return self.mu <= self.most_mu

    @property
    def least_epsilon(self) -> float:
        """The largest ε that the guesses rule out."""
        low, high = 0.0, 20.0
        for _ in range(40):
            middle = (low + high) / 2
            low, high = (middle, high) if self._chance(middle) < BOUND_ERROR else (low, middle)
        return low

    def _chance(self, epsilon: float) -> float:
        """How likely so many right guesses are at most, at this ε."""
        share = 1 / (1 + math.exp(-epsilon))
        each = [math.comb(GUESSES, k) * share**k * (1 - share) ** (GUESSES - k) for k in range(GUESSES + 1)]
        below = max((sum(each[self.right - i : self.right]) / i for i in range(1, self.right + 1)), default=0.0)
        return sum(each[self.right :]) + 2 * self.canaries * BOUND_DELTA * below
