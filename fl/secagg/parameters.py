"""The protocol's thresholds as functions of the number of sites. The server and every site compute them separately.

Notation: n sites that advertised keys, n_c of them possibly corrupt, t shares needed to unmask, D_max dropouts
allowed after keys were advertised, min_agg the minimum number of inputs in a sum.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection

from fl.secagg.errors import TooFewSurvivorsError
from fl.system.text import counted

MIN_SITES = 3
"""With two, each site subtracts its own update from the sum and has the other's."""

MAX_DECLINES = 3
"""How many attempts at one round a site declines. Each reveals one bit about its update or its weight."""


@dataclasses.dataclass(frozen=True, slots=True)
class Thresholds:
    """The thresholds of a session of ``n`` sites."""

    n: int
    """Sites that advertised keys: |U1|."""

    corrupt: int
    """n_c: how many may collude with the centre."""

    threshold: int
    """t: the number of shares, and of signatures, needed to unmask."""

    max_dropouts: int
    """D_max: how many sites may drop out after keys were advertised."""

    min_aggregate: int
    """min_agg: the minimum number of inputs in a sum."""

    @property
    def honest_survivors(self) -> int:
        """The minimum number of honest sites in a sum, assuming that all dropouts are honest."""
        return self.n - self.corrupt - self.max_dropouts


def thresholds(n: int, *, max_dropout_fraction: float = 1.0, most_dropouts: int | None = None) -> Thresholds:
    """Compute the thresholds of a session.

    Args:
        n: |U1|, at least 3.
        max_dropout_fraction: A cap on dropouts as a fraction of ``n``, besides ``n - t``.
        most_dropouts: A further cap on dropouts, as a number of sites.

    Raises:
        TooFewSurvivorsError: If ``n`` is below 3.

    Guarantees:
        ``2 t > n + n_c``: two different sets of survivors cannot both collect ``t`` signatures, because each
        honest site signs once. A revealed sum holds at least ``min_agg - n_c >= 2`` honest inputs.

    Example:
        >>> thresholds(10)
        Thresholds(n=10, corrupt=3, threshold=7, max_dropouts=3, min_aggregate=7)
    """
    if n < MIN_SITES:
        raise TooFewSurvivorsError(f"{counted(n, 'site')} advertised keys, secure aggregation needs {MIN_SITES}")
    corrupt = max(1, (n - 1) // 3)
    threshold = (n + corrupt) // 2 + 1
    allowed = min(n - threshold, math.floor(max_dropout_fraction * n))
    return Thresholds(
        n=n,
        corrupt=corrupt,
        threshold=threshold,
        max_dropouts=allowed if most_dropouts is None else min(allowed, most_dropouts),
        min_aggregate=max(MIN_SITES, corrupt + 2, threshold),
    )


def exclude_each_other(first: Collection[str], second: Collection[str]) -> bool:
    """Return whether two attempts at a round with these cohorts cannot both be unmasked.

    That holds if any two sets of sites that reach the thresholds share an honest site, which reveals shares only once.

    Example:
        >>> exclude_each_other("abcde", "abc"), exclude_each_other("abcd", "aef")
        (True, False)
    """
    of_first = thresholds(len(first))
    of_second = thresholds(len(second))
    num_shared = of_first.threshold + of_second.threshold - len({*first, *second})
    return num_shared > max(of_first.corrupt, of_second.corrupt)
