"""Derives the weight cap from the sites' masked total of rows, for run files and for ``SecureGrid``.

A site's weight is its number of examples divided by the cap. A cap below a site's size would clip its weight, and a
higher one leaves each site fewer quantisation steps.
"""

from __future__ import annotations

from fl.aggregation import clipping
from fl.errors import RunError
from fl.runfile import SecAggSection

MAX_CAP = 2**31
HINT = "set secagg.weight_cap to the largest site's number of training examples, which needs no count"


def of_total(section: SecAggSection, total: int, *, num_counted: int, cohort_size: int) -> int:
    """Return the cap for the total of ``num_counted`` sites' weights, each rounded up to a power of two.

    Raises:
        RunError: If the total exceeds ``section.weight_cap``, and would round the updates coarsely.
    """
    ring = section.ring
    max_quantised = ring.q_max(min(cohort_size, ring.max_sites))  # the first round refuses a larger cohort
    steps = max_quantised * cohort_size / num_counted / 2  # the counted sites' weights add up to at least 1/2
    is_coarse = clipping.rounding_noise(1.0, cohort_size, steps) > clipping.NEGLIGIBLE_NOISE
    if total > MAX_CAP or (total > section.weight_cap and is_coarse):
        raise RunError(
            f"secagg.weight_cap is not set, and the sites' total weight, at most {total:,}, would round updates "
            "too coarsely",
            hint=HINT,
            key="secagg.weight_cap",
        )
    return total


def raised(section: SecAggSection, cap: int, times: int = 1) -> int:
    """Return a counted cap after sites have declined it. A 16-bit ring has few steps to spare."""
    factor = 64 if section.ring.ring_bits == 32 else 4
    return int(min(cap * factor**times, MAX_CAP))
