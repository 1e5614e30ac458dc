"""The families of ``glm``, each with its canonical link: what a site computes for each row.

Shape letters: N rows.
"""

from __future__ import annotations

import abc
import math
from typing import ClassVar, NamedTuple

import numpy as np

from fl.arrays import F64


class Fitted(NamedTuple):
    """Each row's half deviance, response residual ``y - mean``, and variance, which is its weight in the Hessian."""

    losses_N: F64
    residuals_N: F64
    weights_N: F64

    def times(self, factors_N: F64 | float) -> Fitted:
        return Fitted(*(values_N * factors_N for values_N in self))


class Family(abc.ABC):
    """A distribution of the target. ``margins_N`` is the linear predictor, including any offset.

    ``priors_N`` are the rows' prior weights, which include the binomial trials.
    """

    title: ClassVar[str]
    ratio: ClassVar[str] = ""

    @abc.abstractmethod
    def fitted(self, margins_N: F64, targets_N: F64) -> Fitted:
        """Evaluate the model, without cancellation where it fits almost perfectly."""

    @abc.abstractmethod
    def intercept(self, margins_N: F64, targets_N: F64, *, priors_N: F64 | float = 1.0) -> float:
        """Return the constant whose addition to the margins maximises the likelihood, if ``is_informative``."""

    def is_informative(self, targets_N: F64) -> bool:
        """Whether these targets have a finite intercept of their own."""
        return len(targets_N) > 0


class Gaussian(Family):
    """Linear regression."""

    title = "Linear regression"

    def fitted(self, margins_N: F64, targets_N: F64) -> Fitted:
        residuals_N = targets_N - margins_N
        return Fitted(residuals_N**2 / 2, residuals_N, np.ones(len(residuals_N)))

    def intercept(self, margins_N: F64, targets_N: F64, *, priors_N: F64 | float = 1.0) -> float:
        return float((priors_N * (targets_N - margins_N)).mean() / np.mean(priors_N))


class Binomial(Family):
    """Logistic regression of a target of 0 and 1, or of proportions."""

    title, ratio = "Logistic regression", "odds ratio"

    def fitted(self, margins_N: F64, targets_N: F64) -> Fitted:
        if (targets_N % 1).any():  # the deviance is that of the events and the non-events as Poisson counts
            yes = _log_linear(-np.logaddexp(0, -margins_N), targets_N)
            no = _log_linear(-np.logaddexp(0, margins_N), 1 - targets_N)
            residuals_N = np.where(margins_N < 0, yes.residuals_N, -no.residuals_N)
            return Fitted(yes.losses_N + no.losses_N, residuals_N, yes.weights_N * no.weights_N)
        signs_N = 2 * targets_N - 1
        losses_N = np.logaddexp(0, -signs_N * margins_N)
        errors_N = -np.expm1(-losses_N)
        return Fitted(losses_N, signs_N * errors_N, errors_N * np.exp(-losses_N))

    def intercept(self, margins_N: F64, targets_N: F64, *, priors_N: F64 | float = 1.0) -> float:
        """Solve for the intercept by Newton's method, with bisection whenever a step is too long."""
        log_odds = math.log((priors_N * targets_N).sum() / (priors_N * (1 - targets_N)).sum())
        low, high = log_odds - margins_N.max(), log_odds - margins_N.min()
        value = log_odds - margins_N.mean()
        for iteration in range(200):
            _, residuals_N, weights_N = self.fitted(margins_N + value, targets_N).times(priors_N)
            score, information = residuals_N.sum(), weights_N.sum()
            step = score / information if information else math.inf
            if score == 0 or abs(step) < 1e-9 or high - low <= 1e-15 * abs(value):
                return float(value + step if abs(step) < 1e-9 else value)
            low, high = (value, high) if score > 0 else (low, value)
            value = value + step if low < value + step < high and iteration < 30 else (low + high) / 2
        return math.nan

    def is_informative(self, targets_N: F64) -> bool:
        return bool(0 < targets_N.sum() < len(targets_N))


class Poisson(Family):
    """Log-linear regression of counts."""

    title, ratio = "Poisson regression", "rate ratio"

    def fitted(self, margins_N: F64, targets_N: F64) -> Fitted:
        return _log_linear(margins_N, targets_N)

    def intercept(self, margins_N: F64, targets_N: F64, *, priors_N: F64 | float = 1.0) -> float:
        largest = margins_N.max()
        return float(np.log((priors_N * targets_N).sum() / (priors_N * np.exp(margins_N - largest)).sum()) - largest)

    def is_informative(self, targets_N: F64) -> bool:
        return bool(targets_N.any())


class _QuasiPoisson(Poisson):
    title = "Quasi-Poisson regression"


FAMILIES: dict[str, Family] = {
    "binomial": Binomial(),
    "gaussian": Gaussian(),
    "poisson": Poisson(),
    "quasipoisson": _QuasiPoisson(),
}


def _log_linear(margins_N: F64, targets_N: F64) -> Fitted:
    means_N, excess_N = np.exp(margins_N), margins_N - np.log(np.where(targets_N > 0, targets_N, 1))
    losses_N = np.where(targets_N > 0, targets_N * (np.expm1(excess_N) - excess_N), means_N)
    return Fitted(losses_N, targets_N - means_N, means_N)


def saturated_log_likelihood(counts_N: F64, *, weights_N: F64 | float = 1.0) -> float:
    """Return the Poisson log likelihood of means that equal the counts; Stirling's series avoids cancellation."""
    small = [0.0, *(count * math.log(count) - count - math.lgamma(count + 1) for count in range(1, 200))]
    is_small = counts_N < len(small)
    large = counts_N[~is_small]
    stirling = -np.log(2 * math.pi * large) / 2 - 1 / (12 * large) + 1 / (360 * large**3)
    exact, factors_N = np.take(small, counts_N[is_small].astype(np.int64)), np.broadcast_to(weights_N, len(counts_N))
    return float((factors_N[is_small] * exact).sum() + (factors_N[~is_small] * stirling).sum())
