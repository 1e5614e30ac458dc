"""AUROC and calibration of a two-class model, from a histogram of its scores that may carry noise.

A score is the log odds of the second class. Bins have equal width in ``asinh(score)``, so they are narrow near even
odds. They do not depend on any data, and the outermost two are unbounded. Each record counts in one bin of its class,
so a histogram has L2 sensitivity 1.

Shape letters: K bins, N records.
"""

from __future__ import annotations

import dataclasses
import math

import numpy as np

from fl.arrays import F64, I64
from fl.metrics import pooled, score_bins

NOISED_BINS, NOISED_RANGE = 16, 3.0
"""The bins of a private run, and the largest ``asinh(score)`` that they resolve: odds of about 1 to 22,000. More bins
would have fewer ties but more noise."""

MAX_BINS = 256
"""The largest number of bins that a site accepts in a request."""

MAX_AUROC_ERROR = 0.15
"""An AUROC whose noise has a larger standard deviation is not reported."""

MAX_RISK_RATIO = 1.5
"""Predicted risks are badly calibrated if observed and expected counts differ by more than this factor."""

MAX_CROWDED_SHARE, MAX_TIED_SHARE = 0.9, 0.04
"""An AUROC is not reported if two bins have more of the records, and more of the pairs are tied within a bin."""

STANDARD_ERRORS = 3.0
"""The margin for noise and sampling error before a count is taken to differ from another."""


TOO_NOISY = "the evaluation set has too few positive or negative cases for the noise"
CROWDED = "nearly all scores are in two of the fixed bins of [privacy], which suit log odds"
"""The reasons why a noised AUROC is undefined."""


def divisors(num_metrics: int, bins: int | None) -> tuple[float, float]:
    """Return the divisors of a record's metrics, each from 0 to 1, and of its histogram entry.

    Together they then have an L2 norm of at most 1. If there are both, each gets half of its square.

    Examples:
        >>> divisors(4, None)[0], divisors(2, 16)[0], divisors(0, 16)[1]
        (2.0, 2.0, 1.0)
    """
    return math.sqrt(max(1, num_metrics) * (2 if bins else 1)), math.sqrt(2 if num_metrics else 1)


def bins_of(scores_N: F64, bins: int) -> I64:
    """Return the bin of each finite score in a noised histogram.

    Examples:
        >>> bins_of(np.array([-50.0, -0.1, 0.0, 50.0]), 16).tolist()
        [0, 7, 8, 15]
    """
    places_N = np.floor((np.arcsinh(scores_N) / NOISED_RANGE + 1) * bins / 2)
    return np.clip(places_N, 0, bins - 1).astype(np.int64)


@dataclasses.dataclass(frozen=True, slots=True)
class RiskScores:
    """The score histograms of negative and positive cases. With noise, counts may be negative."""

    negatives_K: F64
    positives_K: F64

    noise: float = 0.0
    """The standard deviation of the noise on each count."""

    largest: float = NOISED_RANGE
    """The bins cover ``asinh(score)`` from minus this value to this value."""

    @classmethod
    def from_sums(cls, sums: pooled.Sums) -> RiskScores | None:
        """Read the exact histograms in the sums of ``auroc``; ``None`` unless they are of a two-class model."""
        curves = pooled.histograms(sums)
        if curves.keys() != {1}:
            return None
        positives_K, negatives_K = curves[1]
        return cls(negatives_K, positives_K, largest=score_bins.BINS / score_bins.BINS_PER_UNIT / 2)

    def auroc(self) -> tuple[float, float]:
        """Return the AUROC and the standard deviation of its noise; NaN and infinity if it has an ``obstacle``."""
        return (math.nan, math.inf) if self.obstacle() else self._area()

    def obstacle(self) -> str:
        """Return why the histograms do not give the AUROC; empty if they do."""
        if math.isnan(self._area()[0]):
            return TOO_NOISY
        return CROWDED if self._is_crowded() else ""

    def _is_crowded(self) -> bool:
        """Whether the bins hide the scores' order. Any two bins count, because large scores fill the outermost."""
        totals_K = self.negatives_K + self.positives_K
        if np.sort(totals_K)[-2:].sum() <= MAX_CROWDED_SHARE * totals_K.sum():
            return False
        pairs = self.negatives_K.sum() * self.positives_K.sum()
        tied = self.negatives_K @ self.positives_K
        error = self.noise * math.hypot(*self.negatives_K, *self.positives_K)
        return bool(tied - error > MAX_TIED_SHARE * pairs)

    def _area(self) -> tuple[float, float]:
        """Return the result of ``auroc`` with ties for all pairs within a bin."""
        negatives, positives = float(self.negatives_K.sum()), float(self.positives_K.sum())
        if min(negatives, positives) <= self.noise * math.sqrt(len(self.positives_K)):
            return math.nan, math.inf
        below_K = (np.cumsum(self.negatives_K) - self.negatives_K / 2) / negatives
        above_K = 1 - (np.cumsum(self.positives_K) - self.positives_K / 2) / positives
        area = float(self.positives_K @ below_K) / positives
        # The delta method: these are the derivatives of the area by each count.
        error = self.noise * math.hypot(*(below_K - area) / positives, *(above_K - area) / negatives)
        return (min(1.0, max(0.0, area)), error) if error <= MAX_AUROC_ERROR else (math.nan, math.inf)

    def miscalibration(self) -> str:
        """Describe how predicted risks differ from observed frequencies; empty unless they clearly do.

        On each side of a risk of 50 %, the cases of the less likely class are compared with their expected number. This
        detects both a shifted risk, as from class weights, and overconfidence, as from clipping.
        """
        half = len(self.positives_K) // 2
        log_odds = np.sinh(np.linspace(0, self.largest, 2 * half + 1))
        risks = np.exp(-np.logaddexp(0, log_odds))  # of the less likely class, at the bins' edges and centres in turn
        risks[-1] = 0.0
        totals_K = self.negatives_K + self.positives_K
        for side, kind, counts_H, totals_H in (
            ("below", "positive", self.positives_K[:half][::-1], totals_K[:half][::-1]),
            ("above", "negative", self.negatives_K[half:], totals_K[half:]),
        ):
            observed, total = float(counts_H.sum()), float(totals_H.sum())
            most, expected, least = (float(totals_H @ part) for part in (risks[:-1:2], risks[1::2], risks[2::2]))
            margin = STANDARD_ERRORS * math.sqrt(max(1.0, observed, expected) + half * self.noise**2)
            is_too_low = observed > max(most + margin, expected * MAX_RISK_RATIO)
            is_too_high = observed < min(least - margin, expected / MAX_RISK_RATIO)
            if total > margin and (is_too_low or is_too_high):
                predicted, found = (100 * min(1.0, max(0.0, count / total)) for count in (expected, observed))
                return (
                    f"where the predicted risk is {side} 50 %, the model expects {predicted:.1f} % {kind} cases, "
                    f"but there are about {found:.1f} %"
                )
        return ""
