"""Decides which pod takes a task, and how long the pod executor's pods stay.

Each run keeps its pod while other runs take their turns, and runs with the same app and data share one. Idle pods give
way, one at a time, when a new pod has no room. A site with a GPU has at most one pod with it. *CPU pods* beside that
one take the tasks that need no GPU, unless their run holds the GPU anyway.

A pod's requests are fixed, and a busy pod stays warm for days. If ``sizing`` chooses other requests, a *replacement*
therefore starts next to it, and takes over at the start of a round.
"""

from __future__ import annotations

import math
import time

from edge.runner.executors.pods import failures, timing
from edge.runner.executors.pods.config import DEFAULT_IDLE_S
from edge.runner.executors.pods.launcher import Launcher, Submit
from edge.runner.executors.pods.pod import FailedError, Kind, Pod, PodTask, node_of
from edge.runner.executors.pods.sizing import Requests, Sizer
from fl.errors import FLError, RefusedError

MAX_PODS = 8
"""The bound in a namespace without a quota."""


class Pool:
    """The pods of one executor."""

    def __init__(self, launcher: Launcher, sizer: Sizer) -> None:
        self._launcher = launcher
        self._config = launcher.config
        self._sizer = sizer
        self.pods: list[Pod] = []
        """All pods, oldest first. The list is never changed in place, so a loop over it may delete pods."""
        self.replacement: Pod | None = None
        self.reserved: Pod | None = None
        """The pod of a postponed task. ``reservation`` decides how long it stays."""
        self._replaced: Pod | None = None
        self._deleted_at = -math.inf
        """Monotonic time of the last deletion, until a newer pod has taken the room."""

    @property
    def holds_gpu(self) -> bool:
        """Whether a GPU pod is running, and so is neither pending nor lost."""
        return any(pod.has_gpu and pod.session.last_request_at is not None and not pod.is_silent for pod in self.pods)

    def warm_pod(self, task: PodTask, kind: Kind) -> Pod | None:
        """Return the idle pod that should take a task, if there is one."""
        if task.is_check:  # a pod that has run the app could put data into the report
            return None
        self._resize(task)
        full_pod = self._find(task, Kind.FULL)
        is_for_run = full_pod and (task.run in full_pod.loaded_for or full_pod is self.reserved)
        if kind is Kind.FULL or (is_for_run and self.holds_gpu):
            return full_pod
        return self._find(task, kind, Kind.CPU)

    def _find(self, task: PodTask, *kinds: Kind) -> Pod | None:
        """Return a pod with the task's app and dataset: the run's own, or else the newest."""
        usable = [pod for pod in self.pods if pod is not self.replacement and self._is_usable(pod)]
        matching = [pod for pod in usable if pod.kind in kinds and pod.workload == task.workload]
        return max(matching, key=lambda pod: (task.run in pod.runs, pod.created_at), default=None)

    def _is_usable(self, pod: Pod) -> bool:
        return not pod.is_silent and time.monotonic() + self._launcher.time_s < pod.dies_at

    def start(self, task: PodTask, kind: Kind, requests: Requests, submit: Submit) -> Pod:
        """Create a pod, in the place of those that no other run needs."""
        for pod in [pod for pod in self.pods if self._is_superseded(pod, task, kind)]:
            self.delete(pod)
        if len(self.pods) >= MAX_PODS:
            self.delete(min(self.pods, key=self._worth))
        pod = self._launcher.create(task, kind, requests, submit)
        self.pods = [*self.pods, pod]
        return pod

    def _is_superseded(self, pod: Pod, task: PodTask, kind: Kind) -> bool:
        if pod.has_gpu:
            return kind is Kind.FULL
        if pod is self.replacement or self._serves_another_run(pod, task):
            return False
        if kind is Kind.FULL and pod.kind is Kind.SMALL:
            # A dedicated GPU's pod takes the later stages itself, unless runs take turns on the GPU.
            is_alone = not any(self._serves_another_run(other, task) for other in self.pods)
            return is_alone and bool(self._config.idle_timeout_s)
        return True

    def _serves_another_run(self, pod: Pod, task: PodTask) -> bool:
        if task.is_check and pod.workload == task.workload and not pod.has_worked:
            return False  # a check has no run, and follows the probes for its own run's approval
        awaits_another_run = pod.awaits_run and pod.workload.app != task.workload.app
        return self._is_usable(pod) and (awaits_another_run or bool(pod.runs - {task.run}))

    def _worth(self, pod: Pod) -> tuple[bool, bool, bool, float]:
        """Return the sort key by which idle pods give way."""
        return pod.has_gpu, bool(pod.loaded_for), bool(pod.runs), pod.free_at or 0.0

    def make_room(self, pending: Pod | None, *, every_s: float, node: str = "") -> None:
        """Delete one idle pod, whose quota, room on a node or ReadWriteOnce volume a new pod may need.

        Args:
            pending: The new pod, if it exists.
            every_s: How long an earlier deletion has to free the room.
            node: The new pod's node, if it has one. Only a pod on another node can then hold its volume.
        """
        if time.monotonic() - self._deleted_at < every_s:
            return
        for pod in sorted(self.pods, key=self._worth):
            if pod is pending or (node and node_of(self._launcher.read(pod)) in ("", node)):
                continue
            self._launcher.say(f"deleting the idle pod {pod.name}, because the task's pod is still pending")
            self.delete(pod)
            return

    def note_use(self, pod: Pod, task: PodTask, *, keeps_process: bool) -> None:
        """Record that a pod is free again, and whether the task's run has a reason to keep it."""
        if not pod.runs:
            self._deleted_at = -math.inf
        pod.free_at = time.monotonic()
        pod.awaits_run = task.is_check
        if task.step and not task.step.is_ping:
            pod.has_worked = True
        if task.run:
            pod.runs.add(task.run)
        awaits_stages = pod.kind is not Kind.FULL and task.step is not None and task.step.is_secure
        if pod.has_gpu:
            for run in pod.loaded_for - {task.run}:
                pod.session.release(run)
            pod.loaded_for = {task.run}
        elif keeps_process or awaits_stages:
            pod.loaded_for.add(task.run)

    def release(self, run: str | None) -> None:
        """End what is loaded for a run, or for all runs. A pod without a GPU then has its usual idle time."""
        for pod in self.pods:
            released = {name for name in pod.loaded_for | pod.runs if run in (None, name)}
            pod.loaded_for -= released
            pod.runs = set() if run is None else pod.runs - {run}
            if pod.has_gpu and not pod.loaded_for and pod is not self.reserved:
                self.delete(pod)
                continue
            for name in released:
                pod.session.release(name)

    def delete_expired(self) -> None:
        """Delete the pods that have been idle for too long, are lost, or are near their deadline."""
        now = time.monotonic()
        for pod in self.pods:
            if pod.free_at is None or pod is self.reserved:
                continue
            is_idle = now - pod.free_at >= self._idle_timeout_s(pod)
            if is_idle or pod.is_silent or now > pod.dies_at - timing.GRACE_S:
                self.delete(pod)

    def _idle_timeout_s(self, pod: Pod) -> float:
        if pod.kind is Kind.FULL and (pod.has_gpu or self._config.idle_s is not None):
            return self._config.idle_timeout_s
        if pod.loaded_for:
            return self._config.idle_s or timing.LOADED_IDLE_S
        return DEFAULT_IDLE_S

    def delete(self, pod: Pod | None) -> None:
        """Delete a pod, and its replacement with it."""
        if pod is None or pod not in self.pods:
            return
        if pod is self.reserved:
            self.reserved = None
        if pod is self._replaced:
            self.delete(self.replacement)
            self._replaced = None
        elif pod is self.replacement:
            self.replacement = None
        self.pods = [other for other in self.pods if other is not pod]
        self._deleted_at = time.monotonic()
        self._launcher.delete(pod)

    def _resize(self, task: PodTask) -> None:
        """Start a replacement for a warm pod whose requests are outdated, and switch to it at the start of a round."""
        pod = self._find(task, Kind.FULL)
        step = task.step
        now = time.monotonic()
        if pod is None or step is None or self._config.has_gpu:  # a replacement would need a second GPU
            return
        if self.replacement and pod is not self._replaced:  # one pod is replaced at a time
            return
        pod.used_at = {run: at for run, at in pod.used_at.items() if now - at < self._config.idle_timeout_s}
        is_shared = bool((pod.used_at.keys() | pod.loaded_for) - {step.run})
        wanted = self._config.requests if is_shared else self._sizer.requests(step.run)
        if not self._sizer.differs(pod.requests, wanted):
            pod.outdated_at = None
            self.delete(self.replacement)
        elif pod.outdated_at is None:
            pod.outdated_at = now
            try:
                self.replacement = self._launcher.create(task, Kind.FULL, wanted)
                self._replaced = pod
                self.pods = [*self.pods, self.replacement]
            except FailedError as err:
                self._launcher.say(f"the pod {pod.name} gets no replacement with other requests: {err}")
            except FLError as err:
                self._launcher.say(f"the pod {pod.name} gets no replacement with other requests: {err.message}")
                if isinstance(err, RefusedError) and wanted != self._config.requests:
                    self._sizer.revert(step.run, "the cluster refused a pod with the recommended ones")
        elif step.starts_round and self.replacement and self._is_ready(self.replacement):
            self.replacement.used_at = pod.used_at
            self.replacement.runs = pod.runs
            self.replacement = None
            self.delete(pod)
        elif step.starts_round and now - pod.outdated_at > timing.RESIZE_WITHIN_S:
            # There is no room for two pods. A smaller pod fits in the place of this one, unless it must queue again.
            # The stages of a secure round have short deadlines, so such a round does not wait for a pod to start.
            self.delete(self.replacement)
            if not (step.is_secure or is_shared or self._config.queue or self._sizer.exceeds(wanted, pod.requests)):
                self.delete(pod)

    def _is_ready(self, pod: Pod) -> bool:
        return pod.session.last_request_at is not None and failures.diagnose(self._launcher.read(pod)) is None
