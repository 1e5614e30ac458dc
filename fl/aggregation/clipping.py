"""Warnings about every way in which a run's written settings make a masked sum differ from an unmasked mean.

They are derived from the revealed sum. The text before a warning's first colon identifies its cause, so that a run
reports each cause once.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

import numpy as np

from fl.aggregation import masked_metrics
from fl.aggregation.tensor_ranges import Ranges
from fl.arrays import Layout
from fl.protocol.tags import Tag, with_tag
from fl.runfile import SecAggSection
from fl.secagg import clipping_flags
from fl.secagg.config import RoundConfig
from fl.secagg.masked_sum import RoundSum
from fl.secagg.profiles import WIDE_CLIP
from fl.system.text import counted
from fl.updates.variables import PREFIX

MAX_NOISE_RATIO, NEGLIGIBLE_NOISE = 0.25, 1e-5
"""Rounding noise is reported if it exceeds this fraction of the mean update and, after round 1, this value."""


def unreported(warnings: Iterable[str], reported: Iterable[str]) -> list[str]:
    """Return the warnings whose cause is new."""
    causes = {warning.partition(": ")[0] for warning in reported}
    return [warning for warning in warnings if warning.partition(": ")[0] not in causes]


def of_sum(
    number: int,
    result: RoundSum,
    section: SecAggSection,
    config: RoundConfig,
    layout: Layout,
    ranges: Ranges,
    keys: str,
    *,
    is_uniform: bool = False,
) -> list[str]:
    """Return all warnings about a round's sum. With ``is_uniform``, an unmasked run gives equal weights too."""
    return [
        *_of_values(number, result, section, ranges, keys),
        *(() if is_uniform else _of_weights(number, result, config.weight_cap)),
        *(() if config.is_rotated else _of_rounding(number, result, config, layout)),
        *masked_metrics.warnings(result.side),
    ]


def _of_values(number: int, result: RoundSum, section: SecAggSection, ranges: Ranges, keys: str) -> Iterator[str]:
    """Yield the warnings about clipped updates; ``keys`` names the settings of the ranges."""
    side, effect = result.side, "so the model differs from that of an unmasked run"
    if side.clipped:
        fix = f"raise {keys}, or leave it out"
        if (sites := ranges.limited_by) and not section.clip_grows:
            fix += (
                f"; for the wide encoding of buffers, {', '.join(sites[:5])}{' and others' * (len(sites) > 5)} must "
                f"have a secagg.max_clip of at least {WIDE_CLIP:.2g} in the policy"
            )
        yield (
            with_tag(
                f"secure aggregation clipped updates: {counted(side.clipped, 'value')} in round {number}, "
                f"{effect}; {fix}",
                Tag.CLIPPED,
            )
        )
    if count := side.flags.get(clipping_flags.NORM):
        yield (
            f"secure aggregation clipped the norm of updates: at {counted(count, 'site')} in round {number}, {effect}; "
            f"unless that is intended, raise secagg.l2_clip = {section.l2_clip:g}"
        )


def _of_weights(number: int, result: RoundSum, cap: int) -> Iterator[str]:
    """Yield a warning unless each site's weight was proportional to its number of examples."""
    total = result.side.num_examples
    if not cap:
        yield (
            "secure aggregation gives all sites the same weight: secagg.weight_cap is 0, whereas an unmasked run "
            "weights them by their numbers of examples"
        )
    elif (excess := round(total - result.side.weight * cap)) > 0:
        yield (
            f"secure aggregation clipped weights: {excess:,} of {total:,} examples in round {number} exceed "
            f"secagg.weight_cap = {cap}, so the largest sites can count less than in an unmasked run; leave it out, "
            f"or raise it to the size of the largest site, at most {cap + excess}"
        )


def rounding_noise(clip: float, num_sites: int, steps: float) -> float:
    """Return the standard deviation of a mean's rounding error, if ``clip`` is ``steps`` steps of the weighted sum."""
    return clip * math.sqrt(num_sites / 6) / steps  # a rounding has a variance of 1/6 on average


def _of_rounding(number: int, result: RoundSum, config: RoundConfig, layout: Layout) -> Iterator[str]:
    """Yield a warning if the ranges are so wide, or the weights so small, that rounding drowns the updates."""
    size, signal, ranges, wide = 0, 0.0, 0.0, set(config.wide or ())
    for index, (name, mean) in enumerate(layout.split(result.mean_P).items()):
        if index not in wide and not name.startswith(PREFIX):
            size, signal = size + mean.size, signal + float(np.einsum("i,i", mean.ravel(), mean.ravel()))
            ranges += mean.size * config.clips[index] ** 2
    size, steps = max(size, 1), config.ring.q_max(config.n_max) * result.side.weight
    noise = rounding_noise(math.sqrt(ranges / size), len(result.survivors), steps)
    negligible = 0.0 if number == 1 and signal else NEGLIGIBLE_NOISE  # later, small updates mean convergence
    if noise > max(negligible, MAX_NOISE_RATIO * math.sqrt(signal / size)):
        yield (
            f"secure aggregation rounded updates coarsely: by about {noise:.1g} in round {number}, where a parameter "
            f"changed by about {math.sqrt(signal / size):.1g}; lower secagg.clip, or lower secagg.weight_cap to the "
            "size of the largest site" + (', or use secagg.profile = "standard"' if config.ring.ring_bits < 32 else "")
        )
