"""Stores samples of the sites' availability in time buckets, and sums them by site.

A bucket keeps the times of all sites in one binary column, so that a sample writes five rows and a year is 365 rows,
whatever the size of the fleet. The column is a sequence of little-endian int32: the number of site slots, then
``(site number, time not enrolled, time offline)`` for each site that was not online for all of the observed time.

Shapes: ``S`` is indexed by ``Site.number``; ``2`` is enrolled and offline time in seconds.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray
from sqlalchemy import update
from sqlalchemy.orm import Session

from server.store import buckets
from server.store.tables import AvailabilityBucket

INT32 = np.dtype("<i4")


@dataclasses.dataclass(frozen=True, slots=True)
class Sample:
    """The fleet at one moment: the numbers of the enrolled sites, and the GPUs of those that are online."""

    online: Sequence[int]
    offline: Sequence[int]
    gpus: int = 0


def record(session: Session, sample: Sample, at_s: float, duration_s: int, *, steps_s: Iterable[int] = ()) -> None:
    """Add a sample that stands for ``duration_s`` seconds, at every resolution or only at ``steps_s``."""
    online, offline = np.asarray(sample.online, np.intp), np.asarray(sample.offline, np.intp)
    slots, enrolled = max(online.max(initial=0), offline.max(initial=0)) + 1, len(online) + len(offline)
    for step_s in steps_s or buckets.RETENTION_S:
        start_s = buckets.start_of(at_s, step_s)
        row = session.get(AvailabilityBucket, (step_s, start_s))
        if row is None:
            row = AvailabilityBucket(step_s=step_s, start_s=start_s, lowest_share=None, by_site=b"")
            row.observed_s = row.enrolled_site_s = row.online_site_s = row.online_gpu_s = 0
            session.add(row)
        times_S2 = sum_by_site([(row.observed_s, row.by_site)], slots=int(slots))
        times_S2[online, 0] += duration_s
        times_S2[offline] += duration_s
        row.observed_s += duration_s
        row.by_site = _encode(times_S2, row.observed_s)
        row.enrolled_site_s += enrolled * duration_s
        row.online_site_s += len(online) * duration_s
        row.online_gpu_s += sample.gpus * duration_s
        if enrolled:
            row.lowest_share = min(len(online) / enrolled, 1.0 if row.lowest_share is None else row.lowest_share)


def sum_by_site(rows: Iterable[tuple[int, bytes]], *, slots: int = 0) -> NDArray[np.int64]:
    """Sum buckets, given as ``observed_s`` and ``by_site``. Returns shape ``(S, 2)``, with ``S`` at least ``slots``."""
    repeats = Counter(rows)  # all buckets without an outage are equal
    decoded = [(count, observed_s, *_decode(by_site)) for (observed_s, by_site), count in repeats.items()]
    size = max([slots, *(row_slots for _, _, row_slots, _ in decoded)])
    enrolled_S, offline_S = np.zeros(size, np.int64), np.zeros(size, np.int64)
    for count, observed_s, row_slots, exceptions in decoded:
        numbers = exceptions[:, 0].astype(np.intp)
        enrolled_S[:row_slots] += count * observed_s
        enrolled_S[numbers] -= count * exceptions[:, 1]
        offline_S[numbers] += count * exceptions[:, 2]
    return np.stack([enrolled_S, offline_S], axis=1)


def of_site(observed_s: int, by_site: bytes, number: int) -> tuple[int, int]:
    """Return one site's enrolled and offline time in a bucket."""
    slots, exceptions = _decode(by_site)
    if number >= slots:
        return 0, 0
    found = exceptions[exceptions[:, 0] == number]
    return (observed_s - int(found[0, 1]), int(found[0, 2])) if len(found) else (observed_s, 0)


def forget_sites(session: Session) -> None:
    """Delete the times of individual sites, because their numbers will be reused. The fleet's totals are kept."""
    session.execute(update(AvailabilityBucket).values(by_site=b""))


def _encode(times_S2: NDArray[np.int64], observed_s: int) -> bytes:
    numbers = np.flatnonzero((times_S2 != (observed_s, 0)).any(axis=1))
    exceptions = np.stack([numbers, observed_s - times_S2[numbers, 0], times_S2[numbers, 1]], axis=1)
    return np.concatenate([[len(times_S2)], exceptions.ravel()]).astype(INT32).tobytes()


def _decode(by_site: bytes) -> tuple[int, NDArray[np.int32]]:
    values = np.frombuffer(by_site, INT32)
    return int(values[0]) if len(values) else 0, values[1:].reshape(-1, 3)
