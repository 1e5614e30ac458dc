"""The rule by which validation chooses a round, for a federation and for a site that trains alone.

Each function takes the values of one metric in the order of the rounds, with the sign that makes higher better.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence


def comparable(value: float) -> float:
    """Remove the error of adding up the sites' values, so that equal accuracies are a tie with and without masks.

    Example:
        >>> comparable(0.1 + 0.2) == comparable(0.3)
        True
    """
    return float(f"{value:.12g}")


def best_index(values: Sequence[float]) -> int | None:
    """Return the place of the best finite value. Ties go to the later one.

    Example:
        >>> best_index([1.0, 3.0, math.nan, 3.0, 2.0]), best_index([math.nan])
        (3, None)
    """
    finite = [(comparable(value), index) for index, value in enumerate(values) if math.isfinite(value)]
    return max(finite)[1] if finite else None


def without_improvement(values: Iterable[float]) -> int:
    """Count the values since the last record. A tie is no improvement.

    Example:
        >>> without_improvement([math.nan, 1.0, 3.0, 3.0, math.nan])
        2
    """
    record = -math.inf
    count = 0
    for value in map(comparable, values):
        if math.isfinite(value) and value > record:
            record = value
            count = 0
        elif record > -math.inf:
            count += 1
    return count
