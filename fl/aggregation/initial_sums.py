"""The masked sums before round 1: comparisons of the sites' tensors or calls, and the mean of tensors that differ."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np

from fl.aggregation.aggregator import PLACEHOLDER_LAYOUT, Aggregator, digest_of
from fl.aggregation.transport import list_reasons
from fl.arrays import F32, Layout, write_arrays
from fl.causes import Cause
from fl.errors import TooFewSitesError
from fl.protocol.operations import AverageModels, CompareModels, InitialStep, Preparation
from fl.runfile import RunConfig
from fl.secagg import comparison
from fl.secagg.masked_sum import RoundSum
from fl.secagg.parameters import MIN_SITES
from fl.secagg.profiles import WIDE_CLIP
from fl.secagg.sidevector import SUM
from fl.system.text import counted
from fl.tasks.weights.frozen import base_of
from fl.tasks.weights.outline import Outline

MAX_WIDE_ELEMENTS = 1 << 18
"""The wide encoding needs no range, but is slow. The smallest tensors get it, because statistics are among them."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The result of a masked comparison.

    Attributes:
        sites: The sites that were compared.
        sums: For each digest, the sum that only the sender can interpret.
        odd_site: The site whose outline or base differs from the one that all others have; empty if there is none.
    """

    sites: tuple[str, ...]
    sums: tuple[str, ...]
    odd_site: str


class InitialSums:
    """Computes masked sums, in sessions named after ``label``. Each adds the sites that fail to ``excluded``."""

    def __init__(self, aggregator: Aggregator, config: RunConfig, label: str = "initial model") -> None:
        self._label = label
        self._aggregator = aggregator
        self._config = config
        self._numbers = itertools.count(1)

    def repeat(
        self,
        compare: Callable[[Sequence[str]], Comparison],
        cohort: Callable[[], Sequence[str]],
        excluded: dict[str, str],
    ) -> tuple[str, Comparison]:
        """Return the site that can verify a comparison, which is the first of its cohort, and the result.

        A comparison allows no dropouts, so it is repeated for as long as each attempt excludes a site.

        Raises:
            TooFewSitesError: If too few sites are left.
        """
        while len(sites := cohort()) >= MIN_SITES:
            num_excluded = len(excluded)
            try:
                compared = compare(sites)
            except TooFewSitesError:
                if len(excluded) == num_excluded:
                    raise
                continue
            if sites[0] in compared.sites:
                return sites[0], compared
            excluded.setdefault(sites[0], "did not take part in the comparison")
        problem = f"{counted(len(sites), 'site')} can take part, but secure aggregation needs {MIN_SITES}"
        raise TooFewSitesError(problem + list_reasons(excluded), cause=Cause.UNAVAILABLE)

    def compare(
        self, build: InitialStep, outline: Outline | None, sites: Sequence[str], excluded: dict[str, str]
    ) -> Comparison:
        """Compare the sites' models for the first of them; without ``outline``, only their names and shapes.

        Raises:
            TooFewSitesError: If too few sites take part, or one drops out after it has dealt its shares.
        """
        if outline is None:
            step = build.as_step(CompareModels, outline="", sender=sites[0], sites=tuple(sites))
            return self.compare_digests(step, 1, sites, excluded, without=sites)
        left_out = tuple(sites) if base_of(outline.names) else ()
        step = build.as_step(CompareModels, outline=outline.digest, sender=sites[0], sites=left_out)
        return self.compare_digests(step, len(outline.names), sites, excluded, without=left_out)

    def compare_digests(
        self,
        step: Preparation,
        num_digests: int,
        sites: Sequence[str],
        excluded: dict[str, str],
        *,
        without: Sequence[str] = (),
    ) -> Comparison:
        """Compare the digests of a step; raises as ``compare`` does. ``without`` is ``CompareModels.sites``."""
        slots = range(num_digests)
        left_out = {site: f"without {site}" for site in without}
        names = [name for slot in (*slots, *left_out.values()) for name in comparison.names(slot)]
        total = self._sum(step, PLACEHOLDER_LAYOUT, sites, excluded, max_dropout_fraction=0.0, metrics=names)
        totals = total.side.totals
        odd_sites = []
        if left_out and len(total.survivors) > MIN_SITES:
            odd_sites = [site for site in total.survivors if comparison.is_zero(left_out[site], totals)]
        return Comparison(
            sites=total.survivors,
            sums=tuple(comparison.total_of(slot, totals) for slot in slots),
            odd_site=odd_sites[0] if len(odd_sites) == 1 else "",
        )

    def mean(
        self, build: InitialStep, layout: Layout, sites: Sequence[str], excluded: dict[str, str]
    ) -> tuple[dict[str, F32], tuple[str, ...]]:
        """Return the unweighted mean of some tensors, and the sites in it.

        Raises:
            TooFewSitesError: If too few sites take part.
        """
        if wide := _smallest(layout):
            with contextlib.suppress(TooFewSitesError):  # a value exceeds the wide range
                return self._mean(build, layout, sites, dict(excluded), wide)
            with contextlib.suppress(TooFewSitesError):  # that range exceeds the owners' secagg.max_clip
                return self._mean(build, layout, sites, dict(excluded), wide, is_shifted=True)
        return self._mean(build, layout, sites, excluded, ())

    def _mean(
        self,
        build: InitialStep,
        layout: Layout,
        sites: Sequence[str],
        excluded: dict[str, str],
        wide: Collection[str],
        *,
        is_shifted: bool = False,
    ) -> tuple[dict[str, F32], tuple[str, ...]]:
        """``is_shifted`` scales the wide tensors into their range. A narrow one would lose a scaler's small columns."""
        names = [name for name, _ in layout.entries]
        bounds: Mapping[str, float] = {}
        if bounded := tuple(name for name in names if is_shifted or name not in wide):
            keys = {name: f"{SUM}{index}" for index, name in enumerate(bounded)}
            step = build.as_step(AverageModels, bounded=bounded)
            total = self._sum(step, PLACEHOLDER_LAYOUT, sites, excluded, metrics=list(keys.values()))
            bounds = {name: total.side.totals.get(key) or 1.0 for name, key in keys.items()}
            sites = total.survivors
        clips = {name: bound for name, bound in bounds.items() if name not in wide}
        shifts = {name: max(0, math.frexp(bound / WIDE_CLIP)[1]) for name, bound in bounds.items() if name in wide}
        step = build.as_step(AverageModels, shifts=shifts)
        total = self._sum(step, layout, sites, excluded, metrics=(), clips=clips, wide=wide, strict=names)
        means = layout.split(total.mean_P)
        means |= {name: np.asarray(np.ldexp(means[name], shift)) for name, shift in shifts.items()}
        return means, total.survivors

    def _sum(
        self, step: Preparation, layout: Layout, sites: Sequence[str], excluded: dict[str, str], **options: Any
    ) -> RoundSum:
        attempt = functools.partial(self._attempt, step, layout, sites, excluded, **options)
        return self._aggregator.repeat_if_held(attempt, excluded)

    def _attempt(
        self,
        step: Preparation,
        layout: Layout,
        sites: Sequence[str],
        excluded: dict[str, str],
        *,
        max_dropout_fraction: float = 1.0,
        **options: Any,
    ) -> RoundSum:
        """Make one attempt in a session of its own. The sites get zeros with this layout in place of a model."""
        masking = self._aggregator.masking
        assert masking
        assert self._config.secagg
        journal = self._aggregator.exchange.journal
        number = next(self._numbers)
        section = dataclasses.replace(
            self._config.secagg,
            profile=self._config.secagg.profile if layout is PLACEHOLDER_LAYOUT else "standard",
            l2_clip=0.0,
            weight_cap=0,
            max_dropout_fraction=min(self._config.secagg.max_dropout_fraction, max_dropout_fraction),
        )
        zeros_P = np.zeros(layout.size, np.float32)
        session = masking.credentials.session(
            section,
            layout,
            zeros_P,
            run_id=journal.state.session_id(f"{self._label} {number}"),
            round=1,
            attempt=1,
            sites=sites,
            task=digest_of(self._config.task),
            **options,
        )
        path = journal.round_directory(0) / f"secagg-initial-{number}.safetensors"
        write_arrays(path, layout, [zeros_P], durable=False)
        try:
            return self._aggregator.attempt_masked(step, session, sites, path, excluded, attempt=number)
        finally:
            path.unlink()


def _smallest(layout: Layout) -> list[str]:
    sizes = {name: math.prod(shape) for name, shape in layout.entries}
    names = sorted(sizes, key=sizes.__getitem__)
    totals = itertools.accumulate(sizes[name] for name in names)
    return [name for name, total in zip(names, totals, strict=True) if total <= MAX_WIDE_ELEMENTS]
