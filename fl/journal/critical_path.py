"""Divides each round's time along its critical path, as the journal's events arrive.

A round lasts from the end of the previous one to the end of its evaluation, without the centre's downtime. An event
that ends a step assigns all time since the previous step, so the parts add up to the round. The wait for updates is
divided by the report of the site whose update arrived last, and stays ``undivided`` without a plausible report. If a
round opens during the previous evaluation, the rest of that site's evaluation still counts for the previous round.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from fl.journal import events
from fl.protocol import time_parts

_PART_OF = {
    "unavailable": "waiting",
    "queue": "waiting",
    "stragglers": "waiting",
    "retries": "waiting",
    "centre_evaluation": "evaluation",
}
"""The steps that only advice tells apart. Every other step is a part of its own."""
_MASK_STAGE = "mask"
_LAST_STAGE = "unmask"
_CLOCK_STARTS = (events.RunCreated, events.RunStarted, events.TailDropped)


@dataclasses.dataclass(slots=True)
class RoundPath:
    """One round's critical path."""

    steps_s: dict[str, float] = dataclasses.field(default_factory=dict)
    is_warm_up: bool = False
    """Whether it is the first round since the run was started or resumed, or was interrupted."""
    last_update: events.UpdateLanded | None = None
    masked_sum: events.SumLanded | None = None
    num_sites: int = 0


def parts_of(steps_s: Mapping[str, float]) -> dict[str, float]:
    """Add up steps to the parts of ``time_parts.LABELS``, in milliseconds' precision and without the empty ones."""
    parts_s = dict.fromkeys(time_parts.LABELS, 0.0)
    for step, seconds in steps_s.items():
        parts_s[_PART_OF.get(step, step)] += seconds
    return {part: round(seconds, 3) for part, seconds in parts_s.items() if round(seconds, 3) > 0}


class CriticalPath:
    """Accumulates a journal's events.

    Attributes:
        rounds: By number, oldest first. The newest may be incomplete.
    """

    def __init__(self) -> None:
        self.rounds: dict[int, RoundPath] = {}
        self._at_s = 0.0
        self._clock_s = 0.0
        self._assigned_s = 0.0
        self._replied_s = 0.0
        self._opened: events.RoundOpened | None = None
        self._path = RoundPath()
        self._before_attempt: dict[str, float] = {}
        self._num_sites = 0
        self._downloads_s: dict[str, float] = {}
        """The download of each site of the latest evaluation, in the order of their replies."""
        self._is_evaluating = False
        self._head_start_after_s: float | None = None
        """For how long that evaluation had lasted when the current round opened during it."""
        self._evaluated_path = RoundPath()
        self._is_app = False
        self._has_restarted = False

    def apply(self, clock_s: float, event: events.Event) -> None:
        """Process the next event."""
        if clock_s > self._clock_s and not isinstance(event, _CLOCK_STARTS):
            self._at_s += clock_s - self._clock_s
        self._clock_s = clock_s
        is_current = self._opened is not None and getattr(event, "round", None) == self._opened.round
        match event:
            case events.UpdateLanded():  # first, because it is the most frequent
                if is_current and not event.late_from:
                    self._path.last_update = event
                    self._replied_s = self._at_s
            case events.EvaluationLanded():
                self._downloads_s[event.site] = event.transfer_s
                if is_current:
                    self._replied_s = self._at_s
            case events.RunCreated():
                self._is_app = event.format > events.RUN_FILE_FORMAT
            case events.RunStarted():
                self._has_restarted = True
            case events.RoundsDiscarded():
                self.rounds = {number: path for number, path in self.rounds.items() if number <= event.last_round}
                self._opened = None
            case events.RoundOpened():
                self._open(event)
            case _ if is_current:
                self._end_step(event)

    def _open(self, event: events.RoundOpened) -> None:
        if self._opened is None:
            self._assigned_s = self._at_s
        self._head_start_after_s = None
        if self._is_evaluating and not self._is_app:
            self._head_start_after_s = self._at_s - self._assigned_s
            self._assign_evaluation(self._head_start_after_s, self._last_download_s)
        self._is_evaluating = False
        self._path = self.rounds.setdefault(event.round, RoundPath())
        self._assign("other" if self._is_app else "unavailable")  # an app runs its own code between rounds
        self._opened = event
        self._num_sites = self._path.num_sites = len(event.cohort)
        self._before_attempt = dict(self._path.steps_s)
        self._path.last_update = None
        self._has_restarted = False

    def _end_step(self, event: events.Event) -> None:
        match event:
            case events.StageClosed() if not self._is_app:
                self._close_stage(event)
            case events.SumLanded() if not self._is_app:
                self._path.masked_sum = event
                self._assign("aggregation")
            case events.RoundAbandoned():
                self._assigned_s -= sum(self._path.steps_s.values()) - sum(self._before_attempt.values())
                self._path.steps_s = dict(self._before_attempt)
                self._assign("retries")
            case events.RoundClosed():
                self._close()
            case events.RoundCommitted():
                self._assign("aggregation")
            case events.EvaluationOpened():
                self._assign("other" if self._is_app else "unavailable")
                self._is_evaluating = True
                self._downloads_s = {}
                self._evaluated_path = self._path
            case events.Evaluated(at="centre"):
                self._assign("centre_evaluation")
            case events.Evaluated() if self._replied_s > self._assigned_s and not self._is_app:
                self._assign_evaluation(self._replied_s - self._assigned_s, self._last_download_s)
                self._assign("stragglers")
                self._is_evaluating = False
            case events.Evaluated():
                self._assign("evaluation")
                self._is_evaluating = False

    @property
    def _last_download_s(self) -> float:
        return next(reversed(self._downloads_s.values()), 0.0)

    def _assign_evaluation(self, seconds: float, download_s: float) -> None:
        """Assign a site's time for an evaluation, which begins with the download of the model."""
        download_s = min(max(download_s, 0.0), seconds)
        self._assign("transfer", download_s, self._evaluated_path)
        self._assign("evaluation", seconds - download_s, self._evaluated_path)

    def _close_stage(self, event: events.StageClosed) -> None:
        step = "undivided" if event.stage == _MASK_STAGE else "secure_stages"
        if event.each_s:
            self._assign("queue", event.waited_s - max(event.each_s.values()))
        work_s = max(event.each_s.values(), default=event.waited_s)
        if event.transfer_s:
            self._assign("transfer", event.transfer_s)
            work_s -= event.transfer_s
        has_lost_sites = event.stage != _LAST_STAGE and len(event.sites) < self._num_sites
        if has_lost_sites and event.waited_s and not self._has_restarted:
            self._assign(step, work_s)
            step = "stragglers"
        self._assign(step)
        self._num_sites = len(event.sites)

    def _close(self) -> None:
        assert self._opened
        update = self._path.last_update
        if self._is_app or self._has_restarted:  # after a restart, a site repeats a reply that it computed earlier
            self._assign("undivided")
        elif update is None:
            self._assign("stragglers" if self._path.steps_s == self._before_attempt else "aggregation")
        else:
            if self._opened.open_until_s:  # the site was asked when its training window opened
                self._assign("unavailable", self._replied_s - self._assigned_s - update.waited_s)
            if self._head_start_after_s is not None:  # the site was asked after its evaluation
                download_s = self._downloads_s.get(update.site, 0.0) - self._head_start_after_s
                self._assign_evaluation(self._replied_s - self._assigned_s - update.waited_s, download_s)
            for step, seconds in _divide(update.report, max(0.0, self._replied_s - self._assigned_s)).items():
                self._assign(step, seconds)
            self._assign("stragglers")

    def _assign(self, step: str, seconds: float | None = None, path: RoundPath | None = None) -> None:
        """Give a step some of the time that has not been assigned; by default all of it, in the current round."""
        path = path or self._path
        left_s = self._at_s - self._assigned_s
        seconds = left_s if seconds is None else min(seconds, left_s)
        path.is_warm_up |= self._has_restarted
        if seconds > 0:
            path.steps_s[step] = path.steps_s.get(step, 0.0) + seconds
            self._assigned_s += seconds


def _divide(report: Mapping[str, object], reply_s: float) -> dict[str, float]:
    """Divide the time from a request to its stored update."""
    reported = {"training": report.get("compute_s")} if "simulated_s" in report else report.get(time_parts.TIMES)
    steps_s = time_parts.checked(reported, time_parts.TASK_PARTS, reply_s)
    if "training" not in steps_s:
        steps_s = {}
    left_s = reply_s - sum(steps_s.values())
    queued_s = time_parts.checked(report, [time_parts.QUEUED_S], reply_s).get(time_parts.QUEUED_S, 0.0)
    queued_s = min(queued_s, left_s)  # the centre notices the end of a queue with a delay
    return {**steps_s, "queue": queued_s, "transfer" if steps_s else "undivided": left_s - queued_s}
