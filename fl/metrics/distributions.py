"""Tail probabilities and quantiles of the normal, t, F and chi-squared distributions, without SciPy.

Tails are computed directly instead of as ``1 - cdf``, so a p-value keeps its relative accuracy down to 1e-300.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Iterator

_LARGE_DF = 20_000
"""Above this, the continued fraction of the t distribution is less accurate than Hill's expansion."""


def normal_sf(z: float) -> float:
    """Return the probability that a standard normal variable exceeds ``z``."""
    return math.erfc(z / math.sqrt(2)) / 2


def normal_isf(p: float) -> float:
    """Return the value that a standard normal variable exceeds with probability ``p``.

    Example:
        >>> round(normal_isf(0.025), 6)
        1.959964
    """
    return -statistics.NormalDist().inv_cdf(p)


def t_sf(t: float, df: float) -> float:
    """Return the probability that Student's t exceeds ``t``. With infinite ``df`` it is the normal distribution."""
    if math.isinf(df) or t == 0 or not math.isfinite(t):
        return normal_sf(t)
    if t < 0:
        return 1 - t_sf(-t, df)
    log_ratio = 2 * math.log(t) - math.log(df)
    log_x = -math.log1p(t * t / df) if log_ratio < 40 else -log_ratio  # x = df / (df + t²)
    if df > _LARGE_DF:  # Hill (1970), Algorithm 395
        y, b = -(df - 0.5) * log_x, 48 * (df - 0.5) * (df - 0.5)
        correction = ((((-0.4 * y - 3.3) * y - 24) * y - 85.5) / (0.8 * y * y + 100 + b) + y + 3) / b
        return normal_sf((1 + correction) * math.sqrt(y)) if y < 2000 else 0.0
    a = df / 2
    factor = math.exp(a * log_x + (log_ratio + log_x) / 2 + math.lgamma(a + 0.5) - math.lgamma(a) - math.lgamma(0.5))
    if math.exp(log_x) < (a + 1) / (a + 2.5):
        return factor / df / _continued_fraction(1, _beta_terms(a, 0.5, math.exp(log_x)))
    return 0.5 - factor / _continued_fraction(1, _beta_terms(0.5, a, -math.expm1(log_x)))


def t_isf(p: float, df: float) -> float:
    """Return the value that Student's t exceeds with probability ``p``."""
    if math.isinf(df) or p == 0.5:
        return normal_isf(p)
    return -t_isf(1 - p, df) if p > 0.5 else _invert(lambda t: t_sf(t, df), p)


def chi_squared_sf(statistic: float, df: float) -> float:
    """Return the probability that a chi-squared variable with ``df`` > 0 exceeds ``statistic``."""
    a, x = df / 2, statistic / 2
    if not 0 < x < math.inf:
        return math.nan if math.isnan(x) else float(x <= 0)
    factor = math.exp(a * math.log(x) - x - math.lgamma(a))
    if x > a + 1:  # DLMF 8.9.2, even part
        return factor / _continued_fraction(x + 1 - a, ((n * (a - n), x + 2 * n + 1 - a) for n in itertools.count(1)))
    total = term = 1 / a
    while term > 1e-17 * total:  # DLMF 8.7.1
        a += 1
        term *= x / a
        total += term
    return 1 - factor * total


def f_sf(statistic: float, df: float, df_denominator: float) -> float:
    """Return the probability that an F variable exceeds ``statistic``."""
    a, b, odds = df_denominator / 2, df / 2, statistic * df / df_denominator
    if not 0 < odds < math.inf:
        return chi_squared_sf(statistic * df, df)
    log_beta = math.lgamma(a) + math.lgamma(b) - math.lgamma(a + b)
    factor = math.exp(b * math.log(odds) - (a + b) * math.log1p(odds) - log_beta)
    if (x := 1 / (1 + odds)) < (a + 1) / (a + b + 2):
        return factor / a / _continued_fraction(1, _beta_terms(a, b, x))
    return 1 - factor / b / _continued_fraction(1, _beta_terms(b, a, odds * x))


def _beta_terms(a: float, b: float, x: float) -> Iterator[tuple[float, float]]:
    """Yield the continued fraction of the incomplete beta function (DLMF 8.17.22)."""
    for m in itertools.count():
        yield -(a + m) * (a + b + m) * x / ((a + 2 * m) * (a + 2 * m + 1)), 1
        yield (m + 1) * (b - m - 1) * x / ((a + 2 * m + 1) * (a + 2 * m + 2)), 1


def _continued_fraction(first: float, terms: Iterable[tuple[float, float]]) -> float:
    """Evaluate ``first + a1 / (b1 + a2 / (b2 + ...))`` by Lentz's method."""
    value, c, d, previous = first, first, 0.0, 0.0
    for numerator, denominator in terms:
        d = 1 / (denominator + numerator * d or 1e-300)
        c = denominator + numerator / c or 1e-300
        value *= c * d
        if abs(c * d - 1) + abs(previous - 1) < 2e-15:
            break
        previous = c * d
    return value


def _invert(tail: Callable[[float], float], p: float) -> float:
    """Return the positive value at which a decreasing function equals ``p``, by bisection."""
    if not 0 < p < 1:
        raise ValueError(f"p is {p}, must be between 0 and 1")
    low, high = 0.0, 1.0
    while tail(high) > p:
        low, high = high, 2 * high
    while low < (middle := (low + high) / 2) < high:
        low, high = (middle, high) if tail(middle) > p else (low, middle)
    return high
