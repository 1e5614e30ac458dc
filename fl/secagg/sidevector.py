"""The side vector: example counts, metrics and clip counts, masked like the update and summed with it.

Each number is a 64-bit integer modulo 2**64: ``[num_examples, weight, clipped, metric and its count, ...]``. Metrics
are in fixed point, weighted by the site's number of examples. A missing or non-finite metric has weight 0, as in
``fl.metrics``.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from fl.secagg import _flags
from fl.secagg.errors import UnmaskError
from fl.updates.weigh import WEIGHT_UNIT, site_weight

__all__ = ["WEIGHT_UNIT", "SideSum", "decode_side", "encode_side", "side_length", "site_weight"]

U64 = npt.NDArray[np.uint64]

METRIC_UNIT = 2**20
METRIC_LIMIT = 2.0**12
"""Metrics are never clipped below this absolute value, and have a resolution of about 1e-6.

In a round with flags, a site uses its whole share of the 63 bits: up to 2**43 / (sites × its examples)."""

MAX_EXAMPLES = 2**31
"""Limit on the total weight of a metric; its product with the two constants above fits in 63 bits."""

HEAD = 3

EVALUATION = "evaluation_"
"""Prefix of the global model's evaluation metrics when they are sent together with training metrics."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SideSum:
    """The decoded sum of all survivors' side vectors.

    Attributes:
        num_examples: The total number of training examples.
        weight: Sum of the sites' weights.
        clipped: The number of elements that were clipped.
        metrics: The example-weighted mean of each metric.
        flags: The number of sites that set each flag.
    """

    num_examples: int
    weight: float
    clipped: int
    metrics: dict[str, float]
    flags: dict[str, int] = dataclasses.field(default_factory=dict)


def side_length(metrics: Sequence[str]) -> int:
    """Return the number of elements of the side vector."""
    return HEAD + 2 * len(metrics)


def encode_side(
    names: Sequence[str],
    metrics: Mapping[str, float],
    *,
    num_examples: int,
    weight: float,
    clipped: int,
    n_max: int,
    flags: Collection[str] = (),
) -> U64:
    """Encode one site's side vector, shape ``(3 + 2 * len(names),)``."""
    values = [num_examples, round(weight * WEIGHT_UNIT), clipped]
    count = min(num_examples, MAX_EXAMPLES // n_max)
    requested, raised = set(names), {_flags.REPORTS, *flags}
    limit = METRIC_LIMIT
    if _flags.REPORTS in requested:
        limit = max(limit, (2**63 - 1) // (METRIC_UNIT * n_max * max(count, 1)))
    for name, value in metrics.items():
        if limit < abs(value) < math.inf and name in requested:
            own = {_flags.METRIC + name, _flags.METRIC + name.removeprefix(EVALUATION)}
            raised |= own & requested or {_flags.OTHER}
    for name in names:
        value = metrics.get(name, math.nan)
        if name.startswith(_flags.PREFIX):
            values += [int(name in raised), 0]
        elif math.isfinite(value):
            value = min(max(value, -limit), limit)
            values += [round(value * METRIC_UNIT) * count, count]
        else:
            values += [0, 0]
    return np.array([value % 2**64 for value in values], np.uint64)


def decode_side(names: Sequence[str], total: U64, *, count: int) -> SideSum:
    """Decode the sum of ``count`` sites' side vectors.

    Raises:
        UnmaskError: If its weight cannot come from that many sites.
    """
    num_examples, weight, clipped, *rest = (int(value) for value in total)
    if not 0 < weight <= count * WEIGHT_UNIT:
        raise UnmaskError(f"the side vector's weight cannot come from {count} sites: its masks did not cancel")
    metrics, flags = {}, {}
    for index, name in enumerate(names):
        value, examples = rest[2 * index], rest[2 * index + 1]
        signed = value - 2**64 if value >= 2**63 else value
        if name.startswith(_flags.PREFIX):
            flags[name] = value
        elif examples:
            metrics[name] = signed / METRIC_UNIT / examples
    return SideSum(
        num_examples=num_examples, weight=weight / WEIGHT_UNIT, clipped=clipped, metrics=metrics, flags=flags
    )
