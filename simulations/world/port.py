"""The round engine's transport (``fl.protocol.port``) for simulated sites: a discrete-event queue of replies.

For each request, the ``World`` decides when each site's reply arrives and whether it arrives at all. Replies are
computed lazily, in small chunks and in arrival order. Memory use is therefore independent of the cohort size, and a
straggler that the engine no longer waits for never trains. ``simulate`` and the parity check create the transport.
"""

from __future__ import annotations

import dataclasses
import heapq
import math
import operator
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Protocol

from fl.arrays import ArrayFile
from fl.errors import TooFewSitesError
from fl.protocol.activity import State
from fl.protocol.hours import Spans
from fl.protocol.operations import COMPARE_BASELINE, TRAIN_BASELINE, Preparation, asks_for_update, operation_of
from fl.protocol.port import Failure, Reply, Request
from fl.tasks.base import Site
from simulations.engine.site_stores import SiteStores
from simulations.engine.task_errors import SiteErrors
from simulations.engine.work import Executor, Model, ReplyWithState, SimulatedJob
from simulations.world.clock import VirtualTime
from simulations.world.downloads import ThinDownloads


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RequestOutcome:
    """The simulated outcome of one request at one site.

    Attributes:
        seconds: Simulated time until the reply arrives; infinite for a dropout.
        failure: The failure that the site returns instead of a result.
        facts: Added to the reply's report: seconds, bytes, joules, device and so on.
    """

    seconds: float = 0.0
    failure: Failure | None = None
    facts: Mapping[str, Any] = dataclasses.field(default_factory=dict)


class World(Protocol):
    """The simulated environment: the sites with their availability, timing, faults and attacks."""

    split: str
    """The train/evaluation split method of the sites that ``site`` returns."""

    def online(self, now_s: float) -> Sequence[str]:
        """Return the sorted names of the sites that are online at a time."""
        ...

    def hours(self, now_s: float) -> Mapping[str, Spans | None]:
        """Return the training windows of the sites that have any."""
        ...

    def site(self, name: str) -> Site:
        """A site and its data."""
        ...

    def trip(self, name: str, request: Request, *, down_bytes: int, up_bytes: int, now_s: float) -> RequestOutcome:
        """Return the outcome of a request that is sent now."""
        ...

    def disguise(self, reply: Reply) -> Reply:
        """Return the reply that a site sends, which differs from the honest one if it attacks."""
        ...


@dataclasses.dataclass(slots=True, order=True)  # not frozen, which takes three times as long to create
class _PendingReply:
    lands_s: float
    site: str
    request: Request = dataclasses.field(compare=False)
    payload: bytes = dataclasses.field(compare=False)
    trip: RequestOutcome = dataclasses.field(compare=False)
    model: Model | None = dataclasses.field(compare=False, default=None)
    """The model for computing a late reply, if late replies count."""


class SimulatedSites:
    """The round engine's transport to sites in this process.

    Args:
        world: The simulated environment.
        sequential: The sequential executor, for late replies and for requests before the first training.
        choose: Creates the executor for training and evaluation, from the first jobs and the model.
        time: The virtual clock. Without it, replies arrive as soon as they are computed.
        count_late: Whether late updates count, and so have to be computed.
        amend: Overrides keys of the sites' task; see ``fl.protocol.port.Amendable``.
        item_bytes: Returns the bytes per parameter of the update that a request asks for.
        downloads: The sizes of the downloads, in a thin run.
        stores: The sites' state, if they keep any.
    """

    def __init__(
        self,
        world: World,
        sequential: Executor,
        choose: Callable[[Sequence[SimulatedJob], Model], Executor],
        time: VirtualTime | None = None,
        *,
        count_late: bool = False,
        amend: Callable[[Mapping[str, Any]], None] | None = None,
        item_bytes: Callable[[Request], int] = lambda request: 4,
        downloads: ThinDownloads | None = None,
        stores: SiteStores | None = None,
    ) -> None:
        self.amend, self._item_bytes, self._stores = amend, item_bytes, stores
        self._downloads = downloads
        self.world, self._time, self._count_late = world, time, count_late
        self._sequential, self._choose = sequential, choose
        self._chosen: Executor | None = None
        self._request: Request | None = None
        self._model: Model | None = None
        self._waiting: deque[_PendingReply] = deque()
        self._in_progress: deque[_PendingReply] = deque()
        self._results: Iterator[Reply] = iter(())
        self._late: list[_PendingReply] = []
        self.errors = SiteErrors()

    def use_split(self, method: str) -> None:
        """See ``fl.protocol.port.SplitAware``."""
        self.world.split = method

    def online(self) -> Sequence[str]:
        """Return the sites that are online now."""
        return self.world.online(self._now_s)

    def hours(self) -> Mapping[str, Spans | None]:
        """Return the sites' training windows."""
        return self.world.hours(self._now_s)

    def ask(
        self,
        sites: Sequence[str],
        request: Request,
        model: ArrayFile | None,
        payloads: Mapping[str, bytes] | None = None,
    ) -> None:
        """Schedule the sites' replies. The model is copied, because its file is closed before they are computed."""
        if request == self._request:  # the same request goes to more sites; keep the pending replies
            self._requeue()
        else:
            self._end_request()
        self._request = request
        self.errors.begin(request)
        self._model = Model(model.layout, model.vector_P.copy()) if model else None
        down_bytes = self._model.layout.size_bytes if self._model else 0
        up_bytes = down_bytes if request.phase == "train" or request.stage == "mask" else 0
        up_bytes = up_bytes // 4 * self._item_bytes(request)
        payloads = payloads or {}
        if request.stage == "forget":  # the engine expects no reply
            jobs = [SimulatedJob(self.world.site(site), request, payloads.get(site, b"")) for site in sites]
            deque(self._sequential.execute(jobs, None), maxlen=0)
            return
        pending = []
        for site in sites:
            payload = payloads.get(site, b"")
            model_bytes = self._downloads.size_bytes(site, model) if self._downloads and model else down_bytes
            trip = self.world.trip(
                site,
                request,
                down_bytes=model_bytes + len(payload),
                up_bytes=up_bytes,
                now_s=self._now_s,
            )
            if math.isfinite(trip.seconds):
                pending.append(_PendingReply(self._now_s + trip.seconds, site, request, payload, trip))
        pending += self._waiting
        self._waiting = deque(
            sorted(pending, key=operator.attrgetter("lands_s", "site"))
        )  # their natural order, but faster

    def replies(self, timeout_s: float) -> Iterator[Reply]:
        """Yield the replies that arrive within the timeout, advancing the clock to each one or to the timeout."""
        until_s, is_silent = self._now_s + timeout_s, True
        while (lands_s := self._next_s()) <= until_s:
            if self._time:
                self._time.advance(lands_s)
            is_silent = False
            yield self._pop_reply()
        if self._time and is_silent:
            self._time.advance(until_s)

    def states(self, sites: Collection[str]) -> Mapping[str, State]:
        """See ``ReportsActivity``. A dropout is silent, and no other run shares the sites."""
        if not self._time:
            return {}
        return {one.site: State.WORKING for one in (*self._in_progress, *self._waiting) if one.site in sites}

    def withdraw(self, sites: Collection[str], *, superseded_for_s: float | None = None) -> None:
        """See ``ReportsActivity``. Earlier requests do not occupy a simulated site."""
        if superseded_for_s is None:
            self._requeue()
            self._waiting = deque(pending for pending in self._waiting if pending.site not in sites)

    def close(self) -> None:
        """Close the executors."""
        self._end_request()
        self._sequential.close()
        if self._chosen:
            self._chosen.close()

    @property
    def _now_s(self) -> float:
        return self._time.now_s if self._time else 0.0

    def _next_s(self) -> float:
        """Return the next reply's arrival time, or infinity if none is pending."""
        current = self._in_progress or self._waiting
        return min(current[0].lands_s if current else math.inf, self._late[0].lands_s if self._late else math.inf)

    def _pop_reply(self) -> Reply:
        """Return the next reply. A late reply that does not count is empty."""
        current = self._in_progress or self._waiting
        if self._late and (not current or self._late[0] < current[0]):
            pending = heapq.heappop(self._late)
            if pending.model is None or pending.trip.failure:
                return Reply(site=pending.site, request=pending.request, failure=pending.trip.failure)
            return self._finish_reply(
                next(iter(self._sequential.execute(self._jobs([pending]), pending.model))), pending
            )
        if not self._in_progress:
            self._begin_next()
        pending = self._in_progress.popleft()
        if pending.trip.failure:
            return Reply(site=pending.site, request=pending.request, failure=pending.trip.failure)
        return self._finish_reply(next(self._results), pending)

    def _finish_reply(self, reply: Reply, pending: _PendingReply) -> Reply:
        """Save the site's state, apply its attack to the reply, and add the simulated costs to the report."""
        if isinstance(reply, ReplyWithState) and reply.error:
            self.errors.record(reply.site, reply.request, reply.error)
            sends_noise = not reply.failure and asks_for_update(reply.request)  # under site-level privacy
            if sends_noise and self.errors.all_raised(self.online()):
                raise TooFewSitesError(f"round {reply.request.round}: the task failed at every site")
        if self._stores:
            self._stores.save(reply)
        reply = self.world.disguise(reply)
        return (
            dataclasses.replace(reply, report={**reply.report, **pending.trip.facts}) if pending.trip.facts else reply
        )

    def _begin_next(self) -> None:
        """Start computing the next chunk of pending replies."""
        executor, number = self._executor(), 0
        while self._waiting and number < executor.chunk:
            number += self._waiting[0].trip.failure is None
            self._in_progress.append(self._waiting.popleft())
        self._results = iter(executor.execute(self._jobs(self._in_progress), self._model))

    def _executor(self) -> Executor:
        """Return the executor for the current request."""
        phase = self._request.phase if self._request else None
        if self._request and not self._request.options.keys().isdisjoint((TRAIN_BASELINE, COMPARE_BASELINE)):
            return self._sequential  # the others have the rounds' task options, or compute only private sums
        if self._request and not self._request.round and isinstance(operation_of(self._request), Preparation):
            return self._sequential
        may_personalise = phase == "measure" and self._stores
        if self._model is None or not (phase in ("train", "evaluate", "secagg") or may_personalise):
            return self._sequential
        if self._chosen is None:
            if phase in ("evaluate", "measure"):  # the trial needs a training request
                return self._sequential
            if not (jobs := self._jobs(self._waiting)):  # every site has an injected fault
                return self._sequential
            self._chosen = self._choose(jobs, self._model)
        return self._chosen

    def _jobs(self, pending: Sequence[_PendingReply]) -> list[SimulatedJob]:
        jobs = [
            SimulatedJob(self.world.site(queued.site), queued.request, queued.payload)
            for queued in pending
            if queued.trip.failure is None
        ]
        return [self._stores.attach(job) for job in jobs] if self._stores else jobs

    def _requeue(self) -> None:
        """Requeue the chunk in progress, because newly added replies may arrive before it."""
        if close := getattr(self._results, "close", None):
            close()
        self._results = iter(())
        self._waiting.extendleft(reversed(self._in_progress))
        self._in_progress.clear()

    def _end_request(self) -> None:
        """Mark the last request's outstanding replies as late, without computing them."""
        self._requeue()
        if self._time:
            counts = self._count_late and self._request is not None and self._request.phase == "train"
            for pending in self._waiting:
                heapq.heappush(self._late, dataclasses.replace(pending, model=self._model) if counts else pending)
        self._waiting.clear()
