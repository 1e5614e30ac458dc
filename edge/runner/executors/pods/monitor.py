"""Follows one attempt at a task: waits for quota, for the pod's start and for its report, and records its usage."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable
from typing import Any

from edge.home import Home
from edge.runner.executors.pods import failures, heartbeats, jobs, timing
from edge.runner.executors.pods.endpoint import PodJob
from edge.runner.executors.pods.failures import PodProblem
from edge.runner.executors.pods.launcher import Launcher
from edge.runner.executors.pods.pod import (
    FailedError,
    Kind,
    LostError,
    NeedsGpuError,
    NoRoomError,
    Pod,
    PodTask,
    RevertedError,
    SilentError,
    node_of,
)
from edge.runner.executors.pods.pool import Pool
from edge.runner.executors.pods.shortages import Shortages
from edge.runner.executors.pods.sizing import Sizer
from edge.runner.executors.warm import progress
from edge.runner.task.outcome import TaskOutcome
from edge.status import pending_pod
from fl.errors import BusyError, RefusedError


class Monitor:
    """Raises the errors of ``pod`` when an attempt cannot succeed."""

    def __init__(self, launcher: Launcher, pool: Pool, sizer: Sizer) -> None:
        self._launcher = launcher
        self._config = launcher.config
        self._say = launcher.say
        self._pool = pool
        self._sizer = sizer
        self._start_within_s = min(self._config.start_within_s, launcher.time_s)
        self._resize_within_s = min(timing.RESIZE_WITHIN_S, self._start_within_s / 2)
        self.problem: PodProblem | None = None
        self.shortages = Shortages(launcher.cluster, launcher.config)
        self._awaited = ""

    def _note_problem(self, task: PodTask, kind: Kind, problem: PodProblem | None) -> str:
        """Record what keeps a task's pod from running. If the task may wait for that, return what it is."""
        self.problem = problem
        if task.step is None:  # a check or a conformance test
            return ""
        awaited = self.shortages.awaited(problem, kind)
        self.show_wait(awaited)
        return awaited if task.step.awaits_room and self._config.waits_for_room else ""

    def show_wait(self, awaited: str) -> None:
        """Have the site report what the current task waits for, if anything."""
        if awaited != self._awaited:
            self._awaited = awaited
            pending_pod.update(Home(self._launcher.home), by_task=awaited)

    def start_pod(self, task: PodTask, kind: Kind) -> Pod:
        """Create the pod for a task, waiting for quota if necessary."""
        if kind is not Kind.FULL:
            return self._start_cpu_pod(task, kind)
        requests = self._sizer.requests(task.run) if task.step else self._config.requests
        is_raised = self._sizer.exceeds(requests, self._config.requests)
        within_s = self._resize_within_s if is_raised else self._start_within_s
        try:
            return self._pool.start(task, kind, requests, lambda call: self._await_quota(call, task, kind, within_s))
        except (RefusedError, FailedError, NoRoomError) as err:
            if requests == self._config.requests or not (is_raised or isinstance(err, RefusedError)):
                raise
            self._say(f"no pod with the recommended requests: {getattr(err, 'detail', err)}")
            self._sizer.revert(task.run, "the cluster refused a pod with the recommended ones")
            raise RevertedError from err

    def _start_cpu_pod(self, task: PodTask, kind: Kind) -> Pod:
        requests = self._sizer.small_requests() if kind is Kind.SMALL else self._config.requests
        within_s = self._start_within_s
        try:
            return self._pool.start(task, kind, requests, lambda call: self._await_quota(call, task, kind, within_s))
        except RefusedError as err:
            if kind is Kind.SMALL:  # a LimitRange may forbid small requests
                return self._start_cpu_pod(task, Kind.CPU)
            if task.is_check:
                raise
            raise NeedsGpuError("it was refused", err.message) from err

    def _await_quota(self, call: Callable[[], Any], task: PodTask, kind: Kind, within_s: float) -> Any:
        while True:
            try:
                return call()
            except BusyError as err:
                awaited = self._note_problem(task, kind, failures.of_quota(err))
                waited_s = time.monotonic() - task.began
                if waited_s > within_s and awaited:
                    raise NoRoomError(awaited, err.message) from err
                if waited_s > within_s:
                    raise FailedError(f"the task waited {waited_s:.0f} s for a pod", err.message) from err
                self._make_room(None, self.problem, waited_s)
                until = time.monotonic() + timing.QUOTA_RETRY_S
                while time.monotonic() < until:
                    task.beat()
                    time.sleep(timing.TICK_S)

    def wait_for_outcome(self, pod: Pod, job: PodJob, task: PodTask) -> TaskOutcome:
        """Wait for the pod to report the task's outcome, checking its Kubernetes status meanwhile."""
        offered = time.monotonic()
        poll_at = offered + timing.POLL_STARTING_S
        image_bad_since: float | None = None
        report_progress = progress.throttled(lambda: task.on_progress(job.heartbeats.fraction))
        while job.outcome is None:
            pod.session.wait(job, timing.TICK_S)
            self._launcher.check_handshake(pod)
            self._launcher.note_isolation(pod)
            self.log_output(job.heartbeats.take_output())
            task.beat()
            if job.heartbeats.is_running:
                report_progress()
            if job.taken_at is not None:
                self.shortages.largest_started = max(self.shortages.largest_started, pod.kind)
            now = time.monotonic()
            if job.outcome is not None or now < poll_at:
                continue
            poll_at = now + (timing.POLL_STARTING_S if job.taken_at is None else timing.POLL_RUNNING_S)
            found = self._launcher.read(pod, has_task=job.taken_at is not None)
            self._launcher.check_handshake(pod)  # a refused pod exits, which would look like a loss
            problem = failures.diagnose(found)
            awaited = self._note_problem(task, pod.kind, problem)
            self._check_requests(pod, task, problem, now - offered)
            if problem is not None and not problem.is_waiting:
                raise (LostError if problem.is_lost else FailedError)(problem.summary, problem.detail)
            if now - task.began > self._launcher.time_s + timing.GRACE_S:
                raise FailedError(f"the app ran longer than the {self._launcher.time_s:g} s that the site allows")
            if job.taken_at is not None:
                self._check_heartbeat(pod)
                continue
            if found and found.get("status", {}).get("phase", "Pending") == "Pending":
                self._check_pending(pod, task, problem, node_of(found))
            image_bad_since = (image_bad_since or now) if problem is not None and problem.is_image else None
            within_s = self._start_within_s
            if problem and awaited:
                pod.note_unscheduled()
                if now - offered > within_s:
                    raise NoRoomError(awaited, problem.detail)
            is_over = now - max(offered, pod.unscheduled_at, job.transferred_at) > within_s
            if problem is not None and image_bad_since and now - image_bad_since > self._config.pull_within_s:
                raise FailedError(problem.summary, problem.detail)
            if is_over:
                wait = failures.describe_wait(found)
                details = dict.fromkeys(filter(None, [wait.detail, *self._launcher.cluster.warnings(pod.name)[-1:]]))
                raise FailedError(f"no pod for the task within {within_s:g} s: {wait.summary}", "; ".join(details))
        self._launcher.note_isolation(pod)
        self.problem = None
        outcome = jobs.outcome_of(job, task)
        if job.taken_at is None:  # the pod is not isolated, or could not download the task
            raise FailedError(outcome.failure)
        return outcome

    def _make_room(self, pod: Pod | None, problem: PodProblem | None, waited_s: float, node: str = "") -> None:
        """Have an idle pod give way to a new one, if that can help."""
        if problem is not None and (problem.is_image or problem.lacks_only_gpu):
            return
        after_s = min(timing.GIVE_WAY_AFTER_S, self._start_within_s / 4)
        # Every pod passes through a queue, and a brief shortage must not cost another run its GPU.
        is_urgent = problem is not None and not (self._config.queue or self._config.has_gpu)
        if is_urgent or waited_s > after_s:
            self._pool.make_room(pod, every_s=after_s, node=node)

    def _check_pending(self, pod: Pod, task: PodTask, problem: PodProblem | None, node: str) -> None:
        """Make room for a pending pod, and give up a CPU pod that the cluster does not start."""
        waited_s = time.monotonic() - pod.created_at
        # No status shows the wait for a volume. A mere slow start of a CPU pod must not cost another run its GPU.
        if pod.kind is Kind.FULL or task.is_check or problem is not None:
            self._make_room(pod, problem, waited_s, node)
        if pod.kind is Kind.FULL or task.is_check or self._config.queue:  # a GPU pod would queue for longer
            return
        if waited_s > min(timing.CPU_POD_WITHIN_S, self._start_within_s / 2):
            # Only a pod with a GPU may tolerate the taint of the node that has the data or the runtime.
            raise NeedsGpuError(f"it was pending for {waited_s:.0f} s", problem.detail if problem else "")

    def _check_requests(self, pod: Pod, task: PodTask, problem: PodProblem | None, waited_s: float) -> None:
        """Revert to the configured requests if the pod was evicted, ran out of memory, or is too large to schedule."""
        if problem is None or pod.kind is not Kind.FULL:
            return
        if problem.is_resource_kill and (pod.sized_for or not problem.is_lost):
            reason = "its pod was evicted" if problem.is_lost else "its pod was killed for lack of memory"
        elif (
            problem.lacks_room
            and waited_s > self._resize_within_s
            and self._sizer.exceeds(pod.requests, self._config.requests)
        ):
            reason = "the cluster had no room for a pod with the recommended ones"
        else:
            return
        self._revert(pod, task, reason)
        if pod.sized_for:
            raise RevertedError

    def _check_heartbeat(self, pod: Pod) -> None:
        if pod.is_silent:
            raise SilentError(
                f"its pod sent no heartbeat for {timing.HEARTBEAT_TIMEOUT_S:g} s: its node or the network has failed"
            )

    def log_output(self, output: str) -> None:
        """Log a task's own output, which its pod keeps out of the cluster's logs."""
        if lines := heartbeats.as_log_lines(output):
            with contextlib.suppress(OSError):  # a full disk must not end the task
                self._say(lines)

    def record_usage(self, pod: Pod, job: PodJob, task: PodTask, outcome: TaskOutcome) -> None:
        """Record what a task has used in a pod with the configured resources."""
        if task.step is None or job.taken_at is None or pod.kind is not Kind.FULL:
            return
        report = job.outcome or {}
        now = pod.used_at[task.run] = time.monotonic()
        if jobs.number(report.get("oom_kills")):
            self._revert(pod, task, "a process in its pod was killed for lack of memory")
            if pod.sized_for and outcome.failure:
                raise RevertedError
        is_success = not (outcome.failure or outcome.raised)
        step = dataclasses.replace(
            task.step, trains=task.step.trains and is_success and not jobs.has_stored_update(task)
        )
        memory_mib = jobs.number(report.get("memory_mib"))
        cpu_s = jobs.number(report.get("cpu_s"))
        self._sizer.record(step, pod.requests, memory_mib=memory_mib, cpu_s=cpu_s, busy_s=now - job.taken_at)

    def _revert(self, pod: Pod, task: PodTask, reason: str) -> None:
        """Use the configured requests for the task's run, and for the run that the pod was sized for."""
        self._sizer.revert(task.run, reason)
        if pod.sized_for:
            self._sizer.revert(pod.sized_for, reason)
