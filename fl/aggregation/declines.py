"""What follows when sites decline a masked sum, for run files and for ``SecureGrid``.

A range or a weight cap that the user did not write clips nothing. A site that exceeds one declines in the stage
``mask``, before any share is revealed. The attempt is abandoned, and the next one has wider ranges or a higher cap. A
round's *declines* are the reasons of these attempts, in order. See "Declines" in ``docs/design/secure-aggregation.md``.
"""

from __future__ import annotations

from collections.abc import Sequence

from fl.aggregation import weight_cap
from fl.aggregation.tensor_ranges import WIDENINGS, Ranges
from fl.causes import Cause
from fl.errors import RunError
from fl.secagg.errors import DeclinedError
from fl.secagg.parameters import MAX_DECLINES
from fl.secagg.profiles import WIDE_CLIP

MAX_NAMED_SITES = 3


def reason_of(declined: DeclinedError) -> str:
    """Return why an attempt was abandoned."""
    reasons = []
    if sites := declined.out_of_range:
        reasons.append(f"an update exceeds the proposed ranges at {_named(sites)}")
    if sites := declined.over_cap:
        reasons.append(f"the weight exceeds the counted cap at {_named(sites)}")
    return ", and ".join(reasons)


def cause_of(declined: DeclinedError) -> Cause:
    """Return the cause of an attempt that sites have declined."""
    if declined.out_of_range and declined.over_cap:
        return Cause.RANGE_AND_CAP
    return Cause.OUT_OF_RANGE if declined.out_of_range else Cause.OVER_CAP


def level_of(declines: Sequence[str]) -> int:
    """Return the index of ``WIDENINGS`` after declines with these causes. The last attempt has the widest ranges."""
    is_needed = any(cause in (Cause.OUT_OF_RANGE, Cause.RANGE_AND_CAP) for cause in declines)
    return min(len(declines), len(WIDENINGS) - 1) if is_needed else 0


def check_repeatable(
    number: int, declined: DeclinedError, earlier: Sequence[str], used: Ranges, wider: Ranges, *, is_pinned: bool
) -> None:
    """Check that another attempt can accommodate the sites that have declined.

    Args:
        number: The round.
        declined: The end of the last attempt.
        earlier: The round's declines before that.
        used: The ranges of the last attempt.
        wider: The ranges that the next one would have.
        is_pinned: Whether an earlier attempt at the round may have been unmasked.

    Raises:
        RunError: With the key or the change that settles it.
    """
    problem = f"round {number} cannot be aggregated securely: {reason_of(declined)}"
    if is_pinned:
        raise RunError(
            f"{problem}; an earlier attempt may have been unmasked, so the ranges and the cap must stay the same",
            hint="start a new run",
        )
    is_exhausted = len(earlier) + 1 >= MAX_DECLINES
    is_widest = (wider.wide, wider.grown) == (used.wide, used.grown)
    if declined.out_of_range and (is_exhausted or is_widest):
        raise RunError(problem, hint=_range_hint(wider), key="secagg.clip")
    if is_exhausted:
        raise RunError(problem, hint=weight_cap.HINT, key="secagg.weight_cap")


def _range_hint(ranges: Ranges) -> str:
    if sites := ranges.limited_by:
        return (
            f"scale the data, ask the owner of {_named(sites)} for a secagg.max_clip of {WIDE_CLIP:.2g} or more, "
            "or set secagg.clip to accept clipping"
        )
    return "lower the learning rate or scale the data; or set secagg.clip to the largest change of a parameter"


def _named(sites: Sequence[str]) -> str:
    others = " and others" if len(sites) > MAX_NAMED_SITES else ""
    return ", ".join(sites[:MAX_NAMED_SITES]) + others
