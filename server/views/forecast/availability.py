"""The sites that a run can use, and when their owners' training windows and daily budgets let them work.

Shape suffix: ``_S`` has one entry per site.
"""

from __future__ import annotations

import bisect
import dataclasses
import json
import math
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray
from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.link.report import SiteReport
from fl.protocol.hours import Spans, next_s
from fl.protocol.study import DEFAULT_DATASET
from fl.runfile import RunConfig
from server.store.tables import Site
from server.views.site.condition import OFFLINE_AFTER_S, report_of
from server.views.site.datasets import offers_of

Floats = NDArray[np.float64]

DAY_S, WEEK_S = 86_400.0, 7 * 86_400.0
MAX_SCHEDULES = 200
"""The number of different weekly schedules that are simulated; sites with further ones borrow one of these."""
MAX_WINDOWS = 64
"""The number of a site's windows per week that are simulated."""


@dataclasses.dataclass(frozen=True, slots=True)
class Candidate:
    """A site that a run may select, with its latest report."""

    site: str
    report: SiteReport
    seen_s: float
    is_online: bool

    @property
    def has_calendar(self) -> bool:
        """Whether the owner has set training windows or daily budgets."""
        return any(it is not None for it in (self.report.hours, self.report.bytes_left, self.report.gpu_left_s))


def candidates(
    session: Session, now_s: float, config: RunConfig, project: str, labels: Mapping[str, str]
) -> list[Candidate]:
    """Return the active sites that have the labels, are in ``round.sites``, and offer the dataset to the project."""
    query = select(Site.id, Site.labels, Site.report, Site.seen_s, Site.disconnected_s).where(Site.state == "active")
    named, dataset, found = set(config.round.sites), config.run.dataset or DEFAULT_DATASET, []
    for site, labels_json, text, seen_s, disconnected_s in session.connection().execute(query.order_by(Site.id)):
        if (named and site not in named) or (labels and not labels.items() <= json.loads(labels_json).items()):
            continue
        report = report_of(text)
        offered = {offer.dataset for offer in offers_of(site, report.datasets or (), (project,))}
        if dataset in (offered if report.datasets is not None else {DEFAULT_DATASET}):
            is_online = (seen_s or 0.0) > now_s - OFFLINE_AFTER_S and disconnected_s is None
            found.append(Candidate(site, report, seen_s or now_s, is_online=is_online))
    return found


class Windows:
    """The sites' training windows. A report covers eight days, and its first week is taken to repeat.

    Attributes:
        has_any: Whether any site has windows.
        num_borrowed: The number of sites beyond ``MAX_SCHEDULES``.
    """

    def __init__(self, sites: Sequence[Candidate]) -> None:
        numbers: dict[Spans | None, int] = {}
        weekly = (None if it.report.hours is None else _weekly(it.report.hours, it.seen_s) for it in sites)
        schedule_S = np.array([numbers.setdefault(spans, len(numbers)) for spans in weekly])
        self.has_any = any(spans is not None for spans in numbers)
        self.num_borrowed = int((schedule_S >= MAX_SCHEDULES).sum())
        self._schedule_S, self._schedules = schedule_S % MAX_SCHEDULES, list(numbers)[:MAX_SCHEDULES]
        self._edges: dict[float, list[float]] = {}
        self._opens: dict[tuple[float, int], Floats] = {}

    def opens(self, at_s: float, least_s: float) -> tuple[Floats, float]:
        """Return when each site is next available for ``least_s``, and until when that answer holds."""
        if not self.has_any:
            return np.full(len(self._schedule_S), at_s), math.inf
        least_s, week_s = math.ceil(least_s / 60) * 60.0, at_s // WEEK_S * WEEK_S
        if least_s not in self._edges:
            spans = {span for spans in self._schedules for span in spans or ()}
            edges = {edge_s for begin_s, end_s in spans for edge_s in (begin_s, end_s - least_s)}
            self._edges[least_s] = sorted({0.0, WEEK_S, *(edge_s for edge_s in edges if 0 < edge_s < WEEK_S)})
        index = bisect.bisect_right(self._edges[least_s], at_s - week_s)
        begin_s, end_s = self._edges[least_s][index - 1 : index + 1]
        if (least_s, index) not in self._opens:
            middle_s = (begin_s + end_s) / 2
            opens_s = np.array([next_s(spans, least_s=least_s, now_s=middle_s) for spans in self._schedules])
            self._opens[least_s, index] = np.where(opens_s == middle_s, 0.0, opens_s)
        return np.maximum(at_s, week_s + self._opens[least_s, index][self._schedule_S]), week_s + end_s


def _weekly(hours: Spans, seen_s: float) -> Spans:
    """Return a site's windows as offsets from the start of a week, to the minute, repeated for three weeks."""
    pieces = []
    for begin_s, end_s in hours[:MAX_WINDOWS]:
        first_s, last_s = (round(min(max(it, seen_s), seen_s + WEEK_S) / 60) * 60.0 for it in (begin_s, end_s))
        if first_s < last_s:
            offsets_s = [first_s % WEEK_S + week * WEEK_S for week in range(-1, 3)]
            pieces += [(max(0.0, it), min(it + last_s - first_s, 3 * WEEK_S)) for it in offsets_s]
    merged: list[tuple[float, float]] = []
    for begin_s, end_s in sorted(piece for piece in pieces if piece[0] < piece[1]):
        if merged and begin_s <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end_s)
        else:
            merged.append((begin_s, end_s))
    return tuple(merged)


class Budgets:
    """The sites' daily budgets during one trial. Arrays of shape ``(2, S)`` hold bytes and GPU seconds.

    As in ``edge.status.usage``, a site refuses a round whose transfers do not fit, or when its GPU time is spent.
    """

    def __init__(self, sites: Sequence[Candidate]) -> None:
        reports = [site.report for site in sites]
        left = [[_amount(it.bytes_left) for it in reports], [_amount(it.gpu_left_s) for it in reports]]
        daily = [[_amount(it.bytes_per_day) for it in reports], [_amount(it.gpu_s_per_day) for it in reports]]
        self._initial, self._daily = np.array(left), np.array(daily)
        self.has_any = bool(np.isfinite(self._initial).any())
        self.limits_gpu = bool(np.isfinite(self._initial[1]).any())
        resets_s = np.array([_amount(it.budgets_reset_s) for it in reports])
        midnights_s = np.array([(site.seen_s // DAY_S + 1) * DAY_S for site in sites])
        self._first_reset_S = np.where(np.isfinite(resets_s), resets_s, midnights_s)
        self.restart()

    def restart(self) -> None:
        """Return to the state that the sites have reported."""
        self._left, self._reset_S = self._initial.copy(), self._first_reset_S.copy()

    def opens(self, at_s: float, size_bytes: float) -> Floats:
        """Return when each site's budgets next allow a round that transfers ``size_bytes``; infinite for never."""
        needed = np.array([[size_bytes], [1e-9]])
        if (is_reset := self._reset_S <= at_s).any():
            self._left[:, is_reset] = self._daily[:, is_reset]
            self._reset_S[is_reset] += ((at_s - self._reset_S[is_reset]) // DAY_S + 1) * DAY_S
        later_S = np.where((self._daily >= needed).all(axis=0), self._reset_S, math.inf)
        return np.where((self._left >= needed).all(axis=0), at_s, later_S)

    def rounds_left(self, sites: NDArray[np.intp], size_bytes: float, gpu_s: Floats) -> float:
        """Return for how many rounds all of these sites have budget today."""
        by_gpu = np.ceil(self._left[1, sites] / np.maximum(gpu_s, 1e-9))
        return float(min((self._left[0, sites] / max(size_bytes, 1.0)).min(), by_gpu.min()))

    def charge(self, sites: NDArray[np.intp], size_bytes: float, gpu_s: Floats | float) -> None:
        """Deduct the usage of some sites."""
        self._left[0, sites] -= size_bytes
        self._left[1, sites] -= gpu_s


def _amount(value: object) -> float:
    """Return a number from a site's report; infinite if it is missing or implausible."""
    return float(value) if isinstance(value, int | float) and 0 <= value < 1e18 else math.inf
