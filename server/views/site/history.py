"""Read models of the fleet's history: availability, round duration and GPU use over a time range.

A query reads at most a few hundred buckets per project, whatever the number of sites and runs. ``None`` always means
that nothing was measured, for example because the centre was down.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from sqlalchemy import select
from sqlalchemy.orm import Session

from server.store import availability_history
from server.store.round_history import Totals
from server.store.tables import AvailabilityBucket, RoundBucket, Site
from server.views.page import NotFoundError, Visible
from server.views.site.time_range import TimeRange

LEAST_AVAILABLE = 5
"""Number of sites in ``History.least_available``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Period:
    """The fleet in one period. Rounds and GPU time are those of the visible projects."""

    start_s: float
    end_s: float
    observed_s: float
    """Seconds for which the centre was up and sampled the sites."""
    availability: float | None
    """Online site-time divided by enrolled site-time, from 0 to 1."""
    lowest_availability: float | None
    """The lowest share of online sites in any sample."""
    sites_enrolled: float | None
    """Mean over the observed time, like ``sites_online`` and ``gpus_online``."""
    sites_online: float | None
    gpus_online: float | None
    """GPUs that the online sites report, whether or not they train."""
    rounds: int
    """Rounds committed in the period."""
    round_median_s: float | None
    """Time from opening a round to committing it; quantiles are accurate to 1 %."""
    round_p95_s: float | None
    round_max_s: float | None
    gpu_s: float | None
    """Training time on GPUs, as the sites report it with their updates."""
    gpus_busy: float | None
    """``gpu_s`` divided by the length of the period: the mean number of GPUs that were training."""
    updates: int
    unmeasured_updates: int
    """Updates without a resource report, as with secure aggregation. ``gpu_s`` omits their training."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteAvailability:
    """A site's availability in the whole range."""

    site: str
    availability: float | None
    """The share of ``enrolled_s`` in which it was online."""
    enrolled_s: float
    """Seconds for which it was enrolled and the centre was up."""
    offline_s: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The fleet's history over a time range, which is rounded outwards to the stored resolution."""

    step_s: int
    """The interval between points."""
    total: Period
    points: tuple[Period, ...]
    least_available: tuple[SiteAvailability, ...]
    """Sites that were offline in the range, the least available first."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SitePeriod:
    """A site's availability in one period."""

    start_s: float
    end_s: float
    availability: float | None
    offline_s: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteHistory:
    """A site's availability over a time range."""

    step_s: int
    total: SiteAvailability
    points: tuple[SitePeriod, ...]


class _Sample(NamedTuple):
    """The columns of ``AvailabilityBucket``. Its attributes are ten times as fast as those of SQLAlchemy's rows."""

    start_s: int
    observed_s: int
    enrolled_site_s: int
    online_site_s: int
    online_gpu_s: int
    lowest_share: float | None
    by_site: bytes


class _Rounds(NamedTuple):
    """The fields of ``Period`` that follow from its round buckets alone."""

    rounds: int
    round_median_s: float | None
    round_p95_s: float | None
    round_max_s: float | None
    gpu_s: float
    updates: int
    unmeasured_updates: int


def history(session: Session, now_s: float, span: TimeRange, *, visible: Visible = None) -> History:
    """Return the fleet's history. Sites are shared by all projects, so ``visible`` does not affect availability."""
    query = select(*(getattr(AvailabilityBucket, name) for name in _Sample._fields))
    stored = session.connection().execute(query.where(*_in_range(AvailabilityBucket, span))).all()
    samples = [_Sample(*row) for row in stored]
    rounds = _round_buckets(session, span, visible)
    end_s = min(span.to_s, now_s)
    by_point = zip(span.starts_s, _by_point(samples, span), _by_point(rounds, span), strict=True)
    return History(
        step_s=span.step_s,
        total=_period(span.from_s, end_s, samples, _rounds_of_range(*rounds)),
        points=tuple(
            _period(start_s, min(start_s + span.step_s, end_s), sampled, _rounds_of_point(*buckets))
            for start_s, sampled, buckets in by_point
        ),
        least_available=_least_available(session, samples),
    )


def site_history(session: Session, now_s: float, site: str, span: TimeRange) -> SiteHistory:
    """Return a site's availability.

    Raises:
        NotFoundError: If there is no such site.
    """
    number = session.scalar(select(Site.number).where(Site.id == site))
    if number is None:
        raise NotFoundError(f"no site {site[:80]}", hint="fl server site list")
    query = select(AvailabilityBucket.start_s, AvailabilityBucket.observed_s, AvailabilityBucket.by_site)
    of_site = functools.cache(availability_history.of_site)  # all buckets without an outage are equal
    times = [[0, 0] for _ in span.starts_s]
    for start_s, observed_s, by_site in session.execute(query.where(*_in_range(AvailabilityBucket, span))).all():
        enrolled_s, offline_s = of_site(observed_s, by_site, number)
        point = times[span.index_of(start_s)]
        point[0] += enrolled_s
        point[1] += offline_s
    return SiteHistory(
        step_s=span.step_s,
        total=_site_availability(site, *np.sum(times, axis=0).tolist()),
        points=tuple(
            SitePeriod(
                start_s=start_s,
                end_s=min(start_s + span.step_s, span.to_s, now_s),
                availability=_ratio(enrolled_s - offline_s, enrolled_s),
                offline_s=offline_s,
            )
            for start_s, (enrolled_s, offline_s) in zip(span.starts_s, times, strict=True)
        ),
    )


def _in_range(table: type[AvailabilityBucket | RoundBucket], span: TimeRange) -> tuple[Any, ...]:
    return table.step_s == span.bucket_s, table.start_s >= span.from_s, table.start_s < span.to_s


def _round_buckets(session: Session, span: TimeRange, visible: Visible) -> Sequence[Any]:
    query = select(RoundBucket.__table__).where(*_in_range(RoundBucket, span))
    if visible is not None:
        query = query.where(RoundBucket.project.in_(sorted(visible)))
    return session.connection().execute(query).all()


def _rounds(*buckets: Any) -> _Rounds:
    totals = Totals.of(buckets) if buckets else Totals()
    return _Rounds(
        rounds=totals.durations.total(),
        round_median_s=totals.quantile_s(0.5),
        round_p95_s=totals.quantile_s(0.95),
        round_max_s=totals.longest_s or None,
        gpu_s=totals.gpu_s,
        updates=totals.updates,
        unmeasured_updates=totals.unmeasured_updates,
    )


# The buckets' contents are the keys, and only the newest bucket changes. The key of a whole range is large.
_rounds_of_point = functools.lru_cache(maxsize=512)(_rounds)
_rounds_of_range = functools.lru_cache(maxsize=2)(_rounds)


def _by_point(rows: Sequence[Any], span: TimeRange) -> list[list[Any]]:
    grouped: list[list[Any]] = [[] for _ in span.starts_s]
    for row in rows:
        grouped[span.index_of(row.start_s)].append(row)
    return grouped


def _period(start_s: float, end_s: float, samples: Sequence[_Sample], totals: _Rounds) -> Period:
    observed_s = sum(row.observed_s for row in samples)
    enrolled_site_s = sum(row.enrolled_site_s for row in samples)
    online_site_s = sum(row.online_site_s for row in samples)
    is_unmeasured = not totals.gpu_s and 0 < totals.updates == totals.unmeasured_updates
    gpu_s = totals.gpu_s if (samples or totals.rounds or totals.gpu_s) and not is_unmeasured else None
    return Period(
        start_s=start_s,
        end_s=end_s,
        observed_s=min(observed_s, end_s - start_s),
        availability=_ratio(online_site_s, enrolled_site_s),
        lowest_availability=min((row.lowest_share for row in samples if row.lowest_share is not None), default=None),
        sites_enrolled=_ratio(enrolled_site_s, observed_s),
        sites_online=_ratio(online_site_s, observed_s),
        gpus_online=_ratio(sum(row.online_gpu_s for row in samples), observed_s),
        rounds=totals.rounds,
        round_median_s=totals.round_median_s,
        round_p95_s=totals.round_p95_s,
        round_max_s=totals.round_max_s,
        gpu_s=gpu_s,
        gpus_busy=None if gpu_s is None else _ratio(gpu_s, end_s - start_s),
        updates=totals.updates,
        unmeasured_updates=totals.unmeasured_updates,
    )


def _least_available(session: Session, samples: Sequence[Any]) -> tuple[SiteAvailability, ...]:
    times_S2 = availability_history.sum_by_site((row.observed_s, row.by_site) for row in samples)
    numbers = np.flatnonzero(times_S2[:, 1])
    order = np.argsort(-times_S2[numbers, 1] / times_S2[numbers, 0], kind="stable")
    worst = numbers[order[:LEAST_AVAILABLE]].tolist()
    ids = dict(session.execute(select(Site.number, Site.id).where(Site.number.in_(worst))).all())
    return tuple(_site_availability(ids[number], *times_S2[number].tolist()) for number in worst if number in ids)


def _site_availability(site: str, enrolled_s: int, offline_s: int) -> SiteAvailability:
    availability = _ratio(enrolled_s - offline_s, enrolled_s)
    return SiteAvailability(site=site, availability=availability, enrolled_s=enrolled_s, offline_s=offline_s)


def _ratio(part: float, whole: float) -> float | None:
    return part / whole if whole > 0 else None
