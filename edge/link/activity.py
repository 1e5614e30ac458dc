"""Reports the state of the site's unanswered requests to the centre.

The link vouches for a request while it transfers the request's app or reply, and while the runner is starting. At all
other times the state comes from the runner's heartbeat, and without one the request is silent.

A request is reported once it is ``FIRST_AFTER_S`` old, then after each change of its state and every ``INTERVAL_S``.
The fraction done advances only at that interval, so that a task cannot choose when something is sent.

A report also asks whether the work that the site keeps for interrupted runs is still wanted, and whether the runs
for which the runner keeps a process continue (``edge.runner.executors.loaded_runs``), or those that wait for the owner.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import time
from collections.abc import Mapping
from typing import Any

from edge.connection.channel import LostError
from edge.link.exchange import ExchangeClient
from edge.link.status import Status
from edge.owner.approvals import study_waits
from edge.spool import datagrams, stored_replies
from edge.status import pending_pod, work_directories
from fl.errors import RefusedError
from fl.link import link_pb2 as link
from fl.protocol.activity import State

log = logging.getLogger(__name__)

TICK_S = 0.5
FIRST_AFTER_S = 1.0
INTERVAL_S = 10.0
RUNNER_SILENT_S = 25.0
"""The time without a heartbeat after which the runner counts as frozen."""
RUNNER_START_S = 60.0
"""How long a request is starting while no runner process exists, as after standby."""
REVIEW_EVERY_S = 3600.0
"""How often the stored replies are reviewed, because a site can miss the end of a run."""

_Retained = stored_replies.Entry | work_directories.Entry


@dataclasses.dataclass(slots=True)
class _Request:
    """Times are monotonic."""

    seen_at: float
    vouched_at: float
    """When the link last had its own reason to call the request starting."""


class ActivityReporter:
    """Collects and sends the states.

    Args:
        status: The link's status, with the connection.
        exchange: Holds the unanswered messages and the replies.
    """

    def __init__(self, status: Status, exchange: ExchangeClient) -> None:
        self._status = status
        self._channel = status.centre.channel
        self._home = status.home
        self._intake = exchange.intake
        self._replies = exchange.replies
        self._requests: dict[str, _Request] = {}
        self._running = link.RequestState()
        """The runner's task, according to its last heartbeat."""
        self._heartbeat_at = -math.inf
        self._sampled = link.RequestState()
        """``_running`` at the start of the current interval."""
        self._sampled_at = -math.inf
        self._sent: object = None
        self._reviewed: object = None
        self._quiet_runs: dict[int, str] = {}
        self._waiting_runs_at = -math.inf

    def ask_about(self, run_id: int) -> None:
        """Find out for the runner whether a run continues. The centre needs its name for that."""
        if name := stored_replies.run_name(self._home, run_id):
            self._quiet_runs[run_id] = name
            self._status.has_requests.set()

    def note_heartbeat(self, notification: Mapping[str, Any]) -> None:
        """Record a notification of ``edge.runner.heartbeat``."""
        self._running = link.RequestState(
            message_id=str(notification["heartbeat"]),
            state=State.WORKING if notification.get("is_working") else State.STARTING,
            waits_for=pending_pod.read(self._home).by_task,
        )
        if notification.get("tenths") in range(11):
            self._running.tenths = int(notification["tenths"])
        self._heartbeat_at = time.monotonic()
        self._status.has_requests.set()

    async def run(self) -> None:
        """Report until cancelled. An idle site sends nothing, unless a run waits for its owner or has files."""
        while True:
            await asyncio.sleep(TICK_S)
            self._status.has_requests.clear()
            try:
                with contextlib.suppress(LostError, RefusedError):
                    await self._report()
            except Exception:  # if this task died, the centre would cut off every long request
                log.exception("reporting the state of the requests failed")
            if not self._requests:
                has_questions = self._home.approvals.exists() or work_directories.entries(self._home)
                timeout_s = study_waits.ASK_EVERY_S if has_questions else REVIEW_EVERY_S
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self._status.has_requests.wait()

    async def _report(self) -> None:
        now = time.monotonic()
        waiting_runs = await self._waiting_runs(now)
        states = self._states(now)
        retained = self._replies_to_review(now)
        quiet_runs = self._quiet_runs
        self._quiet_runs = {}
        questions = quiet_runs | waiting_runs
        connection = self._channel.connection
        if not (states or retained or questions) or connection is None:
            return
        if now >= self._sampled_at + INTERVAL_S:
            self._sampled = self._running
            self._sampled_at = now
        news = connection.since_s, self._sampled_at, self._reviewed, self._running.waits_for, states
        if news == self._sent and not questions:
            return
        report = self._encode(states, retained)
        for run_id, name in questions.items():
            report.kept.add(run=name, run_id=run_id)
        async with self._channel.calling(TICK_S) as stub:
            answer = await stub.Activity(report, timeout=INTERVAL_S)
        self._sent = news
        for run_id in quiet_runs:
            continues = run_id not in answer.unwanted and run_id not in answer.suspended
            notification = {"quiet_run": run_id, "continues": continues, "has_ended": run_id in answer.unwanted}
            datagrams.send(self._home.runner_socket, notification)
        if ended := waiting_runs.keys() & answer.unwanted:
            await asyncio.to_thread(study_waits.note_ended, self._home, ended)
        for run_id in set(answer.unwanted) - ended:
            self._intake.cancel_orphans(run_id)
        for entry in retained:
            outlasts_pause = isinstance(entry, work_directories.Entry) and entry.run_id in answer.resumable
            if entry.run_id in answer.unwanted and not outlasts_pause:
                await asyncio.to_thread(entry.delete)

    async def _waiting_runs(self, now: float) -> dict[int, str]:
        if now < self._waiting_runs_at + study_waits.ASK_EVERY_S:
            return {}
        self._waiting_runs_at = now
        return await asyncio.to_thread(study_waits.open_runs, self._home)

    def _replies_to_review(self, now: float) -> list[_Retained]:
        # A site can miss the end of a run, and a work directory may hold records.
        directories = work_directories.entries(self._home)
        occasion = self._intake.interruptions, now // (study_waits.ASK_EVERY_S if directories else REVIEW_EVERY_S)
        if occasion == self._reviewed:
            return []
        self._reviewed = occasion
        stored_replies.sweep(self._home)
        work_directories.sweep(self._home)
        # The centre does not know a run without a name, and would call it ended.
        named = [entry for entry in directories if entry.run not in ("", str(entry.run_id))]
        return [*stored_replies.entries(self._home), *named]

    def _encode(self, states: Mapping[str, State], retained: list[_Retained]) -> link.ActivityReport:
        report = link.ActivityReport()
        for message_id, state in states.items():
            request = report.requests.add(message_id=message_id, state=state)
            if self._intake.task_of(message_id) == self._running.message_id:
                request.waits_for = self._running.waits_for
            if self._intake.task_of(message_id) == self._sampled.message_id and self._sampled.HasField("tenths"):
                request.tenths = self._sampled.tenths
        for run_id in self._intake.orphaned_runs():
            report.kept.add(run=stored_replies.run_name(self._home, run_id), run_id=run_id, is_running=True)
        for entry in retained:
            report.kept.add(run=entry.run, run_id=entry.run_id)
        return report

    def _states(self, now: float) -> dict[str, State]:
        """Return the states of the requests that are old enough to be reported."""
        is_prepared = self._intake.unanswered()
        answered = self._replies.message_ids()
        self._requests = {
            message_id: self._requests.get(message_id) or _Request(now, now) for message_id in (*is_prepared, *answered)
        }
        return {
            message_id: State.WORKING if message_id in answered else self._state(message_id, is_prepared[message_id])
            for message_id, request in self._requests.items()
            if now - request.seen_at >= FIRST_AFTER_S
        }

    def _state(self, message_id: str, is_prepared: bool) -> State:
        request = self._requests[message_id]
        now = time.monotonic()
        if self._heartbeat_at > max(request.seen_at - TICK_S, now - RUNNER_SILENT_S):
            if self._running.message_id == self._intake.task_of(message_id):
                return State(self._running.state)
            return State.QUEUED if self._running.message_id in self._requests else State.STARTING
        may_be_waking = now - request.seen_at < RUNNER_START_S
        if not is_prepared or (may_be_waking and not datagrams.has_receiver(self._home.runner_socket)):
            request.vouched_at = now
        return State.STARTING if now - request.vouched_at < RUNNER_SILENT_S else State.SILENT
