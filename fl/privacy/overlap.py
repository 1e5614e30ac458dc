"""The cost of a record that is in both the training set and the evaluation set.

A site cannot compare the examples and refuse, because that refusal would depend on its records.
"""

from __future__ import annotations

import math

from fl.privacy.cost import ROUNDING_SHARE, Cost, epsilon_of

IN_A_ROUND = 2
"""Its squared L2 norm in a round's sum: a unit vector among the gradients, and one among the metrics."""

IN_STATISTICS = 4
"""Its squared L2 norm in a histogram of both sets, which counts it twice in one bin."""


def epsilon_if_shared(epsilon: float, delta: float, turns: int = 1) -> float:
    """Return its ε, rounded up, in a training that assumed disjoint sets. It may be in all ``turns`` partitions."""
    rho = Cost.of(epsilon, delta, answers=1).rho * IN_A_ROUND * turns
    return math.ceil(100 * epsilon_of(rho, (1 - ROUNDING_SHARE) * delta)) / 100
