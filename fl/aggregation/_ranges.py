"""Chooses the quantisation range of each tensor of a masked update, for run files and for ``SecureGrid``.

Buffers get the wide encoding. The other tensors start at ``secagg.clip``; unless that key is written, their ranges
grow with the revealed means. A round is never repeated with a larger range, because that would reveal two sums of one
update. Both need every site of the cohort to have announced a ``max_clip`` that allows them.

Shape letters: P parameters.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Collection, Mapping

from fl.arrays import F32, Layout
from fl.secagg.profiles import _WIDE_CLIP
from fl.strategies.statistics import MEAN, VARIANCE
from fl.updates.variables import PREFIX

HEADROOM, HEADROOM_AFTER_CLIPPING = 4, 16
"""The next range, as a multiple of the largest element of the mean. One site's update can far exceed the mean."""

WIDE_FRACTION, MIN_WIDE_ELEMENTS = 0.01, 1 << 16
"""The room for buffers other than running statistics. Larger ones are mostly constant, such as attention masks."""

_PARAMETER = re.compile(r"(.*\.)?((in|q|k|v)_proj_)?(weight|bias)(_(ih|hh|hr)(_l\d+)?(_reverse)?)?")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Ranges:
    """How one attempt departs from ``secagg.clip``."""

    wide: tuple[str, ...] = ()
    """The tensors in the wide encoding."""
    grown: dict[str, float] = dataclasses.field(default_factory=dict)
    """The ranges that have grown, by ``group_of``."""
    limited_by: tuple[str, ...] = ()
    """The sites whose policy prevented either."""

    def clips(self, layout: Layout) -> dict[str, float]:
        """Return the grown ranges by tensor."""
        return {name: self.grown[group] for name, _ in layout.entries if (group := group_of(name)) in self.grown}


def group_of(name: str) -> str:
    """Return the key of a tensor's range. The arrays of a strategy's variable share one, which the sites receive."""
    return PREFIX + name.removeprefix(PREFIX).partition("/")[0] if name.startswith(PREFIX) else name


def is_statistic(name: str) -> bool:
    """Return whether a tensor has the name of a running statistic in PyTorch or Keras."""
    return re.split("[./]", name)[-1] in (MEAN, VARIANCE, "moving_mean", "moving_variance")


def possible_buffers(layout: Layout) -> list[str]:
    """Return the model's tensors whose names are not those of the parameters of torch's layers."""
    names = (name for name, shape in layout.entries if math.prod(shape) and not name.startswith(PREFIX))
    return [name for name in names if not _PARAMETER.fullmatch(name)]


def select_wide(layout: Layout, always: Collection[str], others: Collection[str]) -> tuple[str, ...]:
    """Return the tensors ``always``, and as many of the ``others`` as there is room for, the smallest first."""
    sizes = {name: size for name, shape in layout.entries if (size := math.prod(shape))}
    chosen, room = set(always), max(MIN_WIDE_ELEMENTS, WIDE_FRACTION * layout.size)
    for size, name in sorted((sizes[name], name) for name in sizes.keys() & set(others) - chosen):
        if (room := room - size) >= 0:
            chosen.add(name)
    return tuple(name for name in sizes if name in chosen)


def announced(value: object) -> float:
    """Return the ``max_clip`` in a site's reply; 0 if it has no valid one."""
    return float(min(value, _WIDE_CLIP)) if isinstance(value, int | float) and value > 0 else 0.0


def choose(clip: float, buffers: tuple[str, ...], wanted: Mapping[str, float], limits: Mapping[str, float]) -> Ranges:
    """Return as much of the wide encoding and of the ``wanted`` ranges as the sites' ``announced`` limits allow."""
    limits = {site: limit for site, limit in limits.items() if not 0 < limit < clip}  # the others refuse in any case
    limit, needed = min(limits.values(), default=0.0), _WIDE_CLIP if buffers else max(wanted.values(), default=0.0)
    return Ranges(
        wide=buffers if limit >= _WIDE_CLIP else (),
        grown={group: min(value, limit) for group, value in wanted.items() if limit > clip},
        limited_by=tuple(sorted(site for site in limits if limits[site] < needed)),
    )


def grow(
    clip: float, used: Ranges, layout: Layout, mean_P: F32, *, was_clipped: bool, fixed: Collection[str] = ()
) -> dict[str, float]:
    """Return the ranges above ``clip`` that the next round should have; each is a power of two or unchanged.

    Args:
        clip: The initial range.
        used: The ranges of the round that has ended.
        layout: The tensors of its sum.
        mean_P: The revealed mean.
        was_clipped: Whether the revealed count of clipped values is not zero.
        fixed: The groups that have a written range of their own.
    """
    peaks, skipped = dict[str, float](), {*used.wide, *fixed}
    for name, mean in layout.split(mean_P).items():
        if mean.size and (group := group_of(name)) not in skipped:
            peaks[group] = max(peaks.get(group, 0.0), float(mean.max()), -float(mean.min()))
    ranges = {group: used.grown.get(group, clip) for group in peaks}
    headroom = HEADROOM_AFTER_CLIPPING if was_clipped else HEADROOM
    needed = {group: headroom * peak for group, peak in peaks.items() if headroom * peak > ranges[group]}
    if was_clipped and not needed and not fixed:  # the mean hides a site with little weight, or updates that cancel
        needed = {group: HEADROOM * value for group, value in ranges.items()}
    ranges |= {group: min(2.0 ** math.ceil(math.log2(value)), _WIDE_CLIP) for group, value in needed.items()}
    return {group: value for group, value in ranges.items() if value > clip}
