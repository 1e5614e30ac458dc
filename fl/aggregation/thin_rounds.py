"""Chooses the ring and the ranges of each round of a thin run; see ``docs/design/thin-transfers.md``.

Both follow from the journal's previous sum, so a resumed run chooses the same. A rotated ring needs a cohort whose
sites are all in that sum, because its weight and its ranges say nothing about another site, which may be far larger.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Collection

from fl import seeding
from fl.aggregation.tensor_ranges import Ranges
from fl.journal.events import RoundOpened, SumLanded, ThinSum
from fl.journal.state import RunState
from fl.secagg import thin_encoding
from fl.secagg.config import RoundConfig
from fl.secagg.masked_sum import RoundSum
from fl.secagg.parameters import MIN_SITES
from fl.secagg.profiles import PROFILES, THIN
from fl.secagg.thin_terms import MAX_RANGE, MIN_RANGE, ThinTerms
from fl.updates.rotation import pieces_of

DEVIATIONS = 3.5
"""A range, as a multiple of the root mean square of the sites' rotated values."""

TOTAL_BITS = 5
"""The sites get only so many leading bits of the total weight, so that its changes do not show one site's size."""

MAX_GROWTH = 1.25
"""Shares of a total that has proved too low by more than this factor do not count as enough steps."""


def profile_of(state: RunState, opened: RoundOpened) -> str:
    """Return the ring of an attempt. Only ``standard`` is not rotated."""
    previous = _previous_sum(state, opened.round)
    if previous is None or len(opened.cohort) > PROFILES["packed16"].max_sites:
        return "standard"
    if newcomers(state, opened.round, opened.cohort):
        return "standard"
    may_lack_weights = any(previous.round <= reset.last_round for reset in state.state_resets)
    fits_one_byte = (
        len(opened.cohort) <= PROFILES[THIN].max_sites
        and has_enough_steps(state, opened.round, opened.cohort)
        and not (may_lack_weights or state.round(opened.round).has_lost_contributors)
    )
    return THIN if fits_one_byte else "packed16"


def has_enough_steps(state: RunState, number: int, sites: Collection[str]) -> bool:
    """Return whether three of these sites have enough steps in a round, even if each missing site was such a one."""
    previous = _previous_sum(state, number)
    if previous is None or previous.thin is None:
        return False
    missing = set(previous.survivors).difference(sites)
    return previous.thin.sites_with_steps - len(missing) >= MIN_SITES


def with_terms(ranges: Ranges, state: RunState, opened: RoundOpened, *, seed: int, first_total: int) -> Ranges:
    """Add an attempt's ring and terms to its ranges, given the run's seed and a guess of the total for round 1."""
    profile = profile_of(state, opened)
    previous = _previous_sum(state, opened.round)
    if previous is None or previous.thin is None:
        return dataclasses.replace(ranges, profile=profile, thin=ThinTerms(total=first_total))
    total = previous.thin.weight
    if profile == "standard":  # the cohort may have other sites
        total = math.ceil(total * len(opened.cohort) / len(previous.survivors))
    dropped_bits = max(0, total.bit_length() - TOTAL_BITS)
    terms = ThinTerms(
        total=-(-total >> dropped_bits) << dropped_bits,
        seed=seeding.derive(seed, "rotation", opened.round),
        ranges=None if profile == "standard" else previous.thin.next_ranges,
    )
    return dataclasses.replace(ranges, profile=profile, thin=terms)


def newcomers(state: RunState, number: int, sites: Collection[str]) -> list[str]:
    """Return those of the sites that are not in the previous round's sum."""
    previous = _previous_sum(state, number)
    return [site for site in sites if previous and site not in previous.survivors]


def clipping_warnings(number: int, config: RoundConfig, result: RoundSum) -> list[str]:
    """Return a warning if most of a round's updates were in pieces whose typical value exceeds their range."""
    if not (config.thin and config.thin.ranges and result.spread):
        return []
    clipped = total = 0.0
    for piece, square, limit in zip(
        pieces_of(config.sizes), result.spread.mean_squares, config.thin.ranges, strict=True
    ):
        total += square * piece.size
        clipped += square * piece.size if square > limit**2 else 0.0
    if clipped <= total / 2:
        return []
    return [
        f"thin transfers held back much of a round's updates: they grew too fast in round {number}; the sites add the "
        'rest to the next round, if there is one, which can overshoot; if that matters, use secagg.profile = "standard"'
    ]


def summary_of(config: RoundConfig, result: RoundSum, buffers: tuple[int, ...]) -> ThinSum:
    """Return what the journal keeps of a sum for the commit and for the next round."""
    assert config.thin
    assert result.spread
    weight = max(1, round(result.side.weight * max(config.weight_cap, 1)))
    squares = []
    for piece, square in zip(pieces_of(config.sizes), result.spread.mean_squares, strict=True):
        if not 0 < square < math.inf:  # as for a tensor in the wide encoding; this holds for independent updates
            squares.append(len(result.survivors) * thin_encoding.mean_square(result.mean_P[piece.span], piece))
        else:
            squares.append(square)
    typical = statistics.median([square for square in squares if square] or [0.0])  # for a piece that has not changed
    ranges = (min(max(DEVIATIONS * math.sqrt(square or typical), MIN_RANGE), MAX_RANGE) for square in squares)
    return ThinSum(
        profile=config.profile,
        weight=weight,
        sites_with_steps=result.spread.sites_with_steps if weight <= MAX_GROWTH * config.thin.total else 0,
        next_ranges=tuple(float(f"{value:.2g}") for value in ranges),
        buffers=buffers,
    )


def _previous_sum(state: RunState, number: int) -> SumLanded | None:
    previous = state.rounds.get(number - 1)
    return previous.sum if previous and previous.sum and previous.sum.thin else None
