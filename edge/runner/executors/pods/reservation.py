"""Keeps the pod of a postponed task pending, so that the site keeps its place in the cluster's queue.

The runner is free for other work meanwhile, and the run can be suspended; see ``fl.protocol.pod_room``. Once the pod is
scheduled, the site reports that it has room, and the pod waits ``RESERVED_FOR_S`` for the run's next request.

A site has one reservation, which further runs join, because a second pending pod would only compete with the first.
"""

from __future__ import annotations

import time

from edge.home import Home
from edge.runner.executors.pods import failures, timing
from edge.runner.executors.pods.failures import PodProblem
from edge.runner.executors.pods.launcher import Launcher
from edge.runner.executors.pods.pod import Kind, NoRoomError, Pod, PodTask, node_of
from edge.runner.executors.pods.pool import Pool
from edge.runner.executors.pods.shortages import Shortages
from edge.status import pending_pod
from fl.errors import BusyError, FLError, UnreachableError


class Reservation:
    """The reservation of one executor."""

    def __init__(self, launcher: Launcher, pool: Pool, shortages: Shortages) -> None:
        self._launcher = launcher
        self._pool = pool
        self._shortages = shortages
        self._task: PodTask | None = None
        self._kind = Kind.FULL
        self._runs: set[str] = set()
        self._awaited = ""
        """What the pod waits for; empty once it is scheduled."""
        self._review_at = 0.0
        self._ends_at = 0.0

    def begin(self, task: PodTask, kind: Kind, pod: Pod | None, awaited: str) -> None:
        """Reserve a postponed task's pod, which is ``None`` if the quota has not admitted it."""
        if self._pool.reserved is not pod:
            self._pool.delete(self._pool.reserved)
        self._pool.reserved = pod
        self._task = task
        self._kind = kind
        self._runs.add(task.run)
        self._set_awaited(awaited)

    def check(self, task: PodTask, kind: Kind) -> None:
        """Postpone a task at once if its run is waiting, or if it would wait for the same thing.

        Raises:
            NoRoomError: In these cases.
        """
        if not (self._awaited and task.step and task.step.awaits_room):
            return
        has_pod = self._pool.warm_pod(task, kind) not in (None, self._pool.reserved)
        if task.run in self._runs or (kind >= self._kind and not has_pod):
            self._runs.add(task.run)
            raise NoRoomError(self._awaited)

    def note_use(self, pod: Pod, task: PodTask) -> None:
        """Record a finished task. The stages before a training must not use up the reservation."""
        if pod is not self._pool.reserved:
            return
        self._set_awaited("")
        if task.step and task.step.trains:
            self._pool.reserved = None
            self._end()

    def cancel(self, run: str) -> None:
        """Withdraw a run that will not continue."""
        self._runs.discard(run)
        if self._task and not self._runs:
            self._end()

    def review(self) -> None:
        """Follow the pod. Call often between tasks."""
        now = time.monotonic()
        if self._task is None or now < self._review_at:
            return
        self._review_at = now + timing.POLL_RESERVED_S
        if not self._awaited:
            if now >= self._ends_at:
                self._end()
            return
        try:
            self._follow(self._task)
        except BusyError as err:
            self._note_problem(failures.of_quota(err))
        except UnreachableError:
            return
        except FLError:  # the run's next task fails with this error
            self._end()

    def _follow(self, task: PodTask) -> None:
        if self._pool.reserved is None:
            requests = self._launcher.config.requests
            self._pool.reserved = self._pool.start(task, self._kind, requests, lambda call: call())
        pod = self._pool.reserved
        found = self._launcher.read(pod)
        problem = failures.diagnose(found)
        if problem and problem.is_lost:
            self._pool.delete(pod)
        elif node_of(found) or pod.session.last_request_at is not None:
            self._launcher.say(f"the cluster has room again: the pod {pod.name} waits for its run")
            self._set_awaited("")
        elif problem:
            pod.note_unscheduled()
            self._note_problem(problem)

    def _note_problem(self, problem: PodProblem) -> None:
        if awaited := self._shortages.awaited(problem, self._kind):
            self._set_awaited(awaited)
        else:
            self._end()

    def _set_awaited(self, awaited: str) -> None:
        self._awaited = awaited
        self._ends_at = time.monotonic() + timing.RESERVED_FOR_S
        pending_pod.update(Home(self._launcher.home), by_reservation=awaited)

    def _end(self) -> None:
        self._pool.delete(self._pool.reserved)
        self._task = None
        self._runs.clear()
        self._set_awaited("")
