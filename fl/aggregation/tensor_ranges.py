"""Chooses the quantisation range of each tensor of a masked update, for run files and for ``SecureGrid``.

Buffers get the wide encoding. The other tensors start at ``secagg.clip``. Unless that key is written, their ranges
follow the revealed means, and an attempt after a decline (``fl.aggregation.declines``) has much wider ones. Any range
above ``secagg.clip`` needs every site of the cohort to have announced a ``max_clip`` that allows it.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Collection, Mapping

import numpy as np

from fl.arrays import F32, Layout
from fl.runfile import SecAggSection
from fl.secagg.profiles import WIDE_CLIP
from fl.secagg.thin_terms import ThinTerms
from fl.strategies.statistics import MEAN, VARIANCE
from fl.updates.variables import PREFIX

HEADROOM, HEADROOM_AFTER_DECLINE = 4, 16
"""The next range, as a multiple of the largest element of the mean. One site's update can far exceed the mean."""

WIDE_FRACTION, MIN_WIDE_ELEMENTS = 0.01, 1 << 16
"""The usual room for the wide encoding, besides running statistics. Larger buffers are mostly constant."""

SMALL_HEADROOM = 1024
"""A tensor in small units has a range below ``secagg.clip``: this multiple of its largest value or mean change."""

WIDE_FROM = 16.0
"""From this range on, a tensor has the wide encoding if there is room, so that its small elements stay precise."""

UNKNOWN = 0.0
"""In place of a wanted range: the tensor has the wide encoding if there is room, and otherwise ``secagg.clip``."""

WIDENINGS = ((1, 0), (16, 0), (4096, 1 << 22))
"""By level: the factor of the ranges that stay narrow, and the least room for the wide encoding, in elements."""

_PARAMETER = re.compile(r"(.*\.)?((in|q|k|v)_proj_)?(weight|bias)(_(ih|hh|hr)(_l\d+)?(_reverse)?)?")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Ranges:
    """How one attempt departs from ``secagg.clip``."""

    wide: tuple[str, ...] = ()
    """The tensors in the wide encoding."""
    grown: dict[str, float] = dataclasses.field(default_factory=dict)
    """The narrow ranges that differ from it, by ``group_of``."""
    limited_by: tuple[str, ...] = ()
    """The sites whose policy prevented either."""
    widened: tuple[str, ...] | None = None
    """Those of ``wide`` that are not buffers."""
    profile: str | None = None
    """In a thin run: the ring."""
    thin: ThinTerms | None = None

    def clips(self, layout: Layout) -> dict[str, float]:
        """Return the grown ranges by tensor."""
        return {name: self.grown[group] for name, _ in layout.entries if (group := group_of(name)) in self.grown}

    def strict(self, section: SecAggSection, layout: Layout, fixed: Collection[str] = ()) -> list[str]:
        """Return the tensors whose range the user did not write; ``fixed`` are the groups with one of their own."""
        return _default_ranged(layout, fixed) if section.clip_grows else list(self.wide)


def _default_ranged(layout: Layout, fixed: Collection[str]) -> list[str]:
    return [name for name, shape in layout.entries if math.prod(shape) and group_of(name) not in fixed]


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


def select_wide(layout: Layout, always: Collection[str], others: Collection[str], room: int = 0) -> tuple[str, ...]:
    """Return the tensors ``always``, and as many of the ``others`` as there is room for, the smallest first."""
    sizes = {name: size for name, shape in layout.entries if (size := math.prod(shape))}
    chosen = set(always)
    room = max(room, MIN_WIDE_ELEMENTS, int(WIDE_FRACTION * layout.size))
    for size, name in sorted((sizes[name], name) for name in sizes.keys() & set(others) - chosen):
        if (room := room - size) >= 0:
            chosen.add(name)
    return tuple(name for name in sizes if name in chosen)


def announced(value: object) -> float:
    """Return the ``max_clip`` in a site's reply; 0 if it has no valid one."""
    return float(min(value, WIDE_CLIP)) if isinstance(value, int | float) and value > 0 else 0.0


def initial(section: SecAggSection, model: Mapping[str, F32]) -> dict[str, float]:
    """Return the wanted ranges of round 1, in which a model with only zeros or small values may have any units."""
    if not section.clip_grows or section.l2_clip:
        return {}
    tensors = {name: tensor for name, tensor in model.items() if not name.startswith(PREFIX)}
    sizes = _peaks(tensors, enough=section.clip / SMALL_HEADROOM)
    small = [name for name, size in sizes.items() if SMALL_HEADROOM * size < section.clip]
    if len(small) < len(sizes):  # beside values of a usual size, zeros are biases or adapters of that size
        small = [name for name in small if sizes[name]]
    return dict.fromkeys(small, UNKNOWN)


def needs_limits(clip: float, wanted: Mapping[str, float], level: int) -> bool:
    """Return whether ``choose`` may exceed ``clip`` for tensors other than buffers."""
    return bool(level) or UNKNOWN in wanted.values() or max(wanted.values(), default=0.0) > clip


def choose(
    section: SecAggSection,
    layout: Layout,
    buffers: tuple[str, ...],
    wanted: Mapping[str, float],
    limits: Mapping[str, float],
    *,
    level: int = 0,
    fixed: Collection[str] = (),
) -> Ranges:
    """Return as much of the wide encoding and of the wanted ranges as the sites allow.

    Args:
        section: The ``[secagg]`` table.
        layout: The tensors of the sum.
        buffers: Those that need the wide encoding in any case.
        wanted: The result of ``grow`` for the previous sum, or of ``initial``.
        limits: The sites' ``announced`` limits.
        level: An index of ``WIDENINGS``; 0 unless a site has declined the ranges in this round.
        fixed: The groups that have a written range of their own.
    """
    clip = section.clip
    limits = {site: limit for site, limit in limits.items() if not 0 < limit < clip}  # the others refuse in any case
    limit = min(limits.values(), default=0.0)
    factor, room = WIDENINGS[level]
    names = _default_ranged(layout, fixed) if section.clip_grows else []
    ranges = {name: wanted.get(group_of(name)) or clip for name in names}
    if level:
        ranges = {name: factor * max(value, clip) for name, value in ranges.items()}
    large = [name for name in names if level or ranges[name] >= WIDE_FROM or wanted.get(name) == UNKNOWN]
    if section.l2_clip:  # the wide encoding would escape this bound, which no element exceeds
        large = []
        ranges = dict.fromkeys(names, max(clip, 2 * section.l2_clip)) if level else ranges
    wide = select_wide(layout, buffers, large, room) if limit >= WIDE_CLIP else ()
    for name in wide:
        ranges.pop(name, None)
    needed = WIDE_CLIP if buffers or large else max(ranges.values(), default=0.0)
    allowed = {group_of(name): min(value, max(limit, clip)) for name, value in ranges.items()}
    return Ranges(
        wide=wide,
        grown={group: value for group, value in allowed.items() if value != clip},
        limited_by=tuple(sorted(site for site in limits if limits[site] < needed)),
        widened=tuple(name for name in wide if name not in buffers) or None,
    )


def widest(section: SecAggSection, layout: Layout, buffers: tuple[str, ...], limits: Mapping[str, float]) -> Ranges:
    """Return the widest ranges that the sites allow, for a rotated round, whose precision does not depend on them."""
    ranges = choose(section, layout, buffers, {}, limits)
    limit = min((limit for limit in limits.values() if not 0 < limit < section.clip), default=0.0)
    if not section.clip_grows or limit <= section.clip:
        return ranges
    return dataclasses.replace(
        ranges,
        grown={name: limit for name in _default_ranged(layout, ()) if name not in ranges.wide},
        limited_by=tuple(sorted(site for site in limits if limits[site] == limit < WIDE_CLIP)),
    )


def grow(
    clip: float,
    wanted: Mapping[str, float],
    used: Ranges,
    model: Mapping[str, F32],
    means: Mapping[str, F32],
    *,
    was_declined: bool,
    fixed: Collection[str] = (),
) -> dict[str, float]:
    """Return the ranges that the next round should have instead of ``clip``, by group.

    A range of at least ``clip`` never shrinks. A decline that no mean explains may be due to a range below ``clip``, so
    a tensor in small units then gets the wide encoding instead, if there is room.

    Args:
        clip: The initial range.
        wanted: This function's result for the previous round.
        used: The ranges of the round that has ended.
        model: The model that it began with.
        means: Its revealed mean.
        was_declined: Whether a site declined the ranges of an attempt at the round.
        fixed: The groups that have a written range of their own.
    """
    buffers = set(used.wide).difference(used.widened or ())
    skipped = {*fixed, *buffers}
    peaks = _peaks({name: mean for name, mean in means.items() if group_of(name) not in skipped})
    ranges = {group: value for group, value in wanted.items() if value >= clip}
    headroom = HEADROOM_AFTER_DECLINE if was_declined else HEADROOM
    needed = {group: headroom * peak for group, peak in peaks.items() if headroom * peak > ranges.get(group, clip)}
    small = _small_ranges(clip, model, {group: peak for group, peak in peaks.items() if group not in ranges})
    if was_declined and not needed:  # the mean hides a site with little weight, or a cancellation
        was_narrowed = min(wanted.values(), default=clip) < clip
        factor = 1 if was_narrowed else HEADROOM
        needed = {group: factor * ranges.get(group, clip) for group in peaks | ranges}
        wide = select_wide(Layout.of(means), buffers, used.widened or ())
        needed |= {name: max(WIDE_FROM, needed[name]) for name in wide if name in small}
    else:
        needed |= small
    return ranges | {group: min(2.0 ** math.ceil(math.log2(value)), WIDE_CLIP) for group, value in needed.items()}


def _small_ranges(clip: float, model: Mapping[str, F32], peaks: Mapping[str, float]) -> dict[str, float]:
    """Return the ranges of the groups in small units, given the largest element of each group's mean change."""
    small = {group for group, peak in peaks.items() if 0 < SMALL_HEADROOM * peak < clip}
    candidates = {name: tensor for name, tensor in model.items() if group_of(name) in small}
    sizes = _peaks(candidates, enough=clip / SMALL_HEADROOM)
    ranges = {group: SMALL_HEADROOM * max(size, peaks[group]) for group, size in sizes.items()}
    return {group: value for group, value in ranges.items() if value <= clip / 2}


def _peaks(tensors: Mapping[str, F32], enough: float = math.inf) -> dict[str, float]:
    """Return the largest absolute value of each group, or any that is at least ``enough``, which saves a pass."""
    peaks: dict[str, float] = {}
    for name, tensor in tensors.items():
        if tensor.size:
            peak = float(np.abs(tensor.flat[:64]).max())
            if peak < enough:
                peak = max(float(tensor.max()), -float(tensor.min()))
            peaks[group_of(name)] = max(peaks.get(group_of(name), 0.0), peak)
    return peaks
