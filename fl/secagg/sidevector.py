"""The side vector: example counts, metrics and clip counts, masked like the update and summed with it.

Each word is an integer modulo 2**64. The vector is ``[num_examples, weight, clipped]``, and then the words of each
requested name. A name's prefix selects its encoding:

============  ==========================================  ===========================================================
prefix        words                                       value at a site
============  ==========================================  ===========================================================
``COUNT``     the integer                                 that of the whole name, or 0
``SUM``       whether it is out of range, digits          that of the whole name, or 0
``RATIO``     whether it is out of range, digits of both  the sums ``name/above`` and ``name/below``, or else the mean
                                                          ``name`` over the update's examples, or else nothing
a flag's      0 or 1, 0                                   see ``fl.secagg.clipping_flags``
none          the mean in fixed point, its count          a bounded mean; a missing or non-finite one has no weight
============  ==========================================  ===========================================================
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from fl.secagg import clipping_flags
from fl.secagg.errors import UnmaskError
from fl.updates.weigh import WEIGHT_UNIT, site_weight

__all__ = ["WEIGHT_UNIT", "SideSum", "decode_side", "encode_side", "side_length", "site_weight"]

U64 = npt.NDArray[np.uint64]

METRIC_UNIT = 2**20
METRIC_LIMIT = 2.0**12
"""A mean without a prefix is clipped to this absolute value, and has a resolution of about 1e-6."""

MAX_EXAMPLES = 2**31
"""Limit on the total weight of such a mean; its product with the two constants above fits in 63 bits."""

HEAD = 3

COUNT, SUM, RATIO = "#", "+", "="

DIGITS, DIGIT_BITS, FRACTION_BITS = 7, 48, 168
"""A sum is a multiple of 2**-168 below 2**168, which covers float32's range times any number of examples.

A digit has the sign of its number, and leaves room for the carries of 32,768 sites."""

WITHHELD = COUNT + "withheld"
"""Counts the sites that have a metric which was not requested. Its name stays there, because it may quote a record."""

EVALUATION = "evaluation_"
"""Prefix of the global model's evaluation metrics when they are sent together with training metrics."""

_WORDS = {COUNT: 1, SUM: 1 + DIGITS, RATIO: 1 + 2 * DIGITS}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SideSum:
    """The decoded sum of all survivors' side vectors.

    Attributes:
        num_examples: The total number of training examples.
        weight: Sum of the sites' weights.
        clipped: The number of elements that were clipped.
        metrics: Each mean or ratio that a site has, by name without prefix. NaN if a ratio was out of range anywhere.
        flags: The number of sites that set each flag.
        totals: The counts and sums that are not 0, by whole name. NaN if a sum was out of range anywhere.
    """

    num_examples: int
    weight: float
    clipped: int
    metrics: dict[str, float]
    flags: dict[str, int] = dataclasses.field(default_factory=dict)
    totals: dict[str, float] = dataclasses.field(default_factory=dict)


def side_length(metrics: Sequence[str]) -> int:
    """Return the number of words of the side vector."""
    return HEAD + sum(map(_num_words, metrics))


def unrequested(names: Collection[str], metrics: Mapping[str, float]) -> tuple[str, ...]:
    """Return a site's metrics that the side vector omits, if it counts such sites."""
    requested = set(names)
    if WITHHELD not in requested:
        return ()
    means = (name for name in metrics if not name.startswith((COUNT, SUM)))
    return tuple(sorted(name for name in means if RATIO + name not in requested))


def has_value(name: str, metrics: Mapping[str, float], num_examples: int) -> bool:
    """Return whether a site adds something to a name's sum, or to the denominator of a ratio."""
    if name.startswith(RATIO):
        return any(_encode_sums(*_ratio(name.removeprefix(RATIO), metrics, num_examples))[1 + DIGITS :])
    value = metrics.get(name, 0.0)
    return any(_encode_sums(value)[1:]) if value and name.startswith(SUM) else bool(value)


def words_of(names: Sequence[str], chosen: Collection[str]) -> npt.NDArray[np.int64]:
    """Return the positions of some names' words, without those that say whether a value is out of range."""
    places: list[int] = []
    start = HEAD
    for name in names if chosen else ():
        stop = start + _num_words(name)
        if name in chosen:
            places += range(start + name.startswith((SUM, RATIO)), stop)
        start = stop
    return np.array(places, np.int64)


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
    """Encode one site's side vector, shape ``(side_length(names),)``."""
    words = [num_examples, round(weight * WEIGHT_UNIT), clipped]
    count = min(num_examples, MAX_EXAMPLES // n_max)
    metrics = {**metrics, WITHHELD: bool(unrequested(names, metrics))}
    for name in names:
        if name.startswith(COUNT):
            words.append(round(metrics.get(name, 0)))
        elif name.startswith(SUM):
            words += _encode_sums(metrics.get(name, 0.0))
        elif name.startswith(RATIO):
            words += _encode_sums(*_ratio(name.removeprefix(RATIO), metrics, num_examples))
        elif name.startswith(clipping_flags.PREFIX):
            words += [int(name in flags), 0]
        elif math.isfinite(mean := metrics.get(name, math.nan)):
            bounded = min(max(mean, -METRIC_LIMIT), METRIC_LIMIT)
            words += [round(bounded * METRIC_UNIT) * count, count]
        else:
            words += [0, 0]
    return np.array([word % 2**64 for word in words], np.uint64)


def decode_side(names: Sequence[str], total: U64, *, count: int) -> SideSum:
    """Decode the sum of ``count`` sites' side vectors.

    Raises:
        UnmaskError: If its weight cannot come from that many sites.
    """
    num_examples, weight, clipped = total[:HEAD].tolist()
    if not 0 < weight <= count * WEIGHT_UNIT:
        raise UnmaskError(f"the side vector's weight cannot come from {count} sites: its masks did not cancel")
    side = SideSum(num_examples=num_examples, weight=weight / WEIGHT_UNIT, clipped=clipped, metrics={})
    words = total.view(np.int64).tolist()
    start = HEAD
    for name in names:
        stop = start + _num_words(name)
        _decode(name, words[start:stop], side)
        start = stop
    return side


def _num_words(name: str) -> int:
    return _WORDS.get(name[:1], 2)


def _ratio(name: str, metrics: Mapping[str, float], num_examples: int) -> tuple[float, float]:
    if f"{SUM}{name}/below" in metrics:
        return metrics.get(f"{SUM}{name}/above", 0.0), metrics[f"{SUM}{name}/below"]
    return (float(metrics[name]) * num_examples, num_examples) if name in metrics else (0.0, 0.0)


def _encode_sums(*sums: float) -> list[int]:
    """Return whether any of these is not finite or too large, and then the digits of each."""
    is_in_range = all(abs(float(value)) < 2.0 ** (DIGITS * DIGIT_BITS - FRACTION_BITS) for value in sums)
    if not (is_in_range and any(sums)):
        return [int(not is_in_range), *[0] * (DIGITS * len(sums))]
    words = [0]
    for value in sums:
        size = round(math.ldexp(abs(value), FRACTION_BITS))
        sign = -1 if value < 0 else 1
        words += [sign * ((size >> DIGIT_BITS * place) % 2**DIGIT_BITS) for place in range(DIGITS)]
    return words


def _number_of(digits: Sequence[int]) -> int:
    return sum(digit << DIGIT_BITS * place for place, digit in enumerate(digits))


def _decode(name: str, words: Sequence[int], side: SideSum) -> None:
    """Enter the value of one name's words in ``side``."""
    first, *rest = words
    if name.startswith(clipping_flags.PREFIX):
        side.flags[name] = first
    elif not any(words):
        return
    elif name.startswith(COUNT):
        side.totals[name] = first
    elif name.startswith(SUM):
        side.totals[name] = math.nan if first else _number_of(rest) / 2**FRACTION_BITS
    elif name.startswith(RATIO):
        below = _number_of(rest[DIGITS:])
        side.metrics[name.removeprefix(RATIO)] = _number_of(rest[:DIGITS]) / below if below and not first else math.nan
    elif rest[0]:
        side.metrics[name] = first / METRIC_UNIT / rest[0]
