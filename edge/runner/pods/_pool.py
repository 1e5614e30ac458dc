"""Decides which pod takes a task, and how long the pod executor's pods stay.

The *main* pod has the configured resources. At a site with a GPU, a *CPU pod* beside it takes the tasks that need no
GPU, unless their run holds the main pod anyway.

A pod's requests are fixed, and a busy pod stays warm for days. If ``sizing`` chooses other requests, a *replacement*
therefore starts next to the main pod, and takes over at the start of a round.
"""

from __future__ import annotations

import time

from edge.runner.pods import _timing, failures
from edge.runner.pods._launcher import Launcher, Submit
from edge.runner.pods._pod import Kind, Pod, PodTask
from edge.runner.pods.config import DEFAULT_IDLE_S
from edge.runner.pods.sizing import Requests, Sizer
from fl.errors import FLError, RefusedError


class Pool:
    """The pods of one executor."""

    def __init__(self, launcher: Launcher, sizer: Sizer) -> None:
        self._launcher = launcher
        self._config = launcher.config
        self._sizer = sizer
        self.main: Pod | None = None
        self.cpu_pod: Pod | None = None
        self.replacement: Pod | None = None

    @property
    def pods(self) -> list[Pod]:
        return [pod for pod in (self.main, self.cpu_pod, self.replacement) if pod]

    @property
    def holds_gpu(self) -> bool:
        """Whether a GPU pod is running, and so is neither pending nor lost."""
        pod = self.main
        return pod is not None and pod.has_gpu and pod.session.last_request_at is not None and not pod.is_silent

    def warm_pod(self, task: PodTask, kind: Kind) -> Pod | None:
        """Return the idle pod that should take a task, if there is one."""
        if task.is_check:  # a pod that has run the app could put data into the report
            return None
        self._resize(task)
        main = self._if_usable(self.main, task)
        if kind is Kind.FULL or (main and task.run in main.kept_for and self.holds_gpu):
            return main
        cpu_pod = self._if_usable(self.cpu_pod, task)
        return cpu_pod if cpu_pod and cpu_pod.kind >= kind else None

    def _if_usable(self, pod: Pod | None, task: PodTask) -> Pod | None:
        """Return the pod if it has the task's app and dataset, and enough lifetime left."""
        if pod is None or pod.workload != task.workload or pod.is_silent:
            return None
        return pod if time.monotonic() + self._launcher.time_s < pod.dies_at else None

    def start(self, task: PodTask, kind: Kind, requests: Requests, submit: Submit) -> Pod:
        """Create a pod in the place of the main pod or the CPU pod."""
        if kind is not Kind.FULL:
            self.delete(self.cpu_pod)
            self.cpu_pod = self._launcher.create(task, kind, requests, submit)
            return self.cpu_pod
        self.delete(self.main)
        # Only a small pod stays beside a GPU pod, and only if that one will not take the later stages itself.
        if self.cpu_pod and (self.cpu_pod.kind is Kind.CPU or self._config.idle_timeout_s):
            self.delete(self.cpu_pod)
        self.main = self._launcher.create(task, kind, requests, submit)
        return self.main

    def make_room(self, kind: Kind) -> None:
        """Delete the idle pod, whose quota, room on the node or ReadWriteOnce volume a pending pod may need."""
        idle_pod = self.cpu_pod if kind is Kind.FULL else self.main
        if idle_pod:
            self._launcher.say(f"deleting the idle pod {idle_pod.name}, because the task's pod is still pending")
            self.delete(idle_pod)

    def note_use(self, pod: Pod, task: PodTask, *, keeps_process: bool) -> None:
        """Record that a pod is free again, and whether the task's run has a reason to keep it."""
        pod.free_at = time.monotonic()
        awaits_stages = pod is self.cpu_pod and task.step is not None and task.step.is_secure
        if pod.has_gpu:
            for run in pod.kept_for - {task.run}:
                pod.session.release(run)
            pod.kept_for = {task.run}
        elif keeps_process or awaits_stages:
            pod.kept_for.add(task.run)

    def release(self, run: str | None) -> None:
        """End what is kept for a run, or for all runs. A pod without a GPU then has its usual idle time."""
        for pod in self.pods:
            released = {kept for kept in pod.kept_for if run in (None, kept)}
            pod.kept_for -= released
            if pod.has_gpu and not pod.kept_for:
                self.delete(pod)
                continue
            for name in released:
                pod.session.release(name)

    def delete_expired(self) -> None:
        """Delete the pods that have been idle for too long, are lost, or are near their deadline."""
        now = time.monotonic()
        for pod in self.pods:
            if pod.free_at is None:
                continue
            is_idle = now - pod.free_at >= self._idle_timeout_s(pod)
            if is_idle or pod.is_silent or now > pod.dies_at - _timing.GRACE_S:
                self.delete(pod)

    def _idle_timeout_s(self, pod: Pod) -> float:
        if pod is self.main and (pod.has_gpu or self._config.idle_s is not None):
            return self._config.idle_timeout_s
        if pod.kept_for:
            return self._config.idle_s or _timing.KEPT_IDLE_S
        return DEFAULT_IDLE_S

    def delete(self, pod: Pod | None) -> None:
        """Delete a pod, and the main pod's replacement with it."""
        if pod is None or pod not in self.pods:
            return
        if pod is self.main:
            self.delete(self.replacement)
            self.main = None
        elif pod is self.cpu_pod:
            self.cpu_pod = None
        else:
            self.replacement = None
        self._launcher.delete(pod)

    def _resize(self, task: PodTask) -> None:
        """Start a replacement for a warm pod whose requests are outdated, and switch to it at the start of a round."""
        pod = self._if_usable(self.main, task)
        step = task.step
        now = time.monotonic()
        if pod is None or step is None or self._config.has_gpu:  # a replacement would need a second GPU
            return
        pod.used_at = {run: at for run, at in pod.used_at.items() if now - at < self._config.idle_timeout_s}
        is_shared = bool((pod.used_at.keys() | pod.kept_for) - {step.run})
        wanted = self._config.requests if is_shared else self._sizer.requests(step.run)
        if not self._sizer.differs(pod.requests, wanted):
            pod.outdated_at = None
            self.delete(self.replacement)
        elif pod.outdated_at is None:
            pod.outdated_at = now
            try:
                self.replacement = self._launcher.create(task, Kind.FULL, wanted)
            except FLError as err:
                self._launcher.say(f"the pod {pod.name} gets no replacement with other requests: {err.message}")
                if isinstance(err, RefusedError) and wanted != self._config.requests:
                    self._sizer.revert(step.run, "the cluster refused a pod with the recommended ones")
        elif step.starts_round and self.replacement and self._is_ready(self.replacement):
            self.main, self.replacement = self.replacement, None
            self.main.used_at = pod.used_at
            self._launcher.delete(pod)
        elif step.starts_round and now - pod.outdated_at > _timing.RESIZE_WITHIN_S:
            # There is no room for two pods. A smaller pod fits in the place of this one, unless it must queue again.
            # The stages of a secure round have short deadlines, so such a round does not wait for a pod to start.
            self.delete(self.replacement)
            if not (step.is_secure or is_shared or self._config.queue or self._sizer.exceeds(wanted, pod.requests)):
                self.delete(pod)

    def _is_ready(self, pod: Pod) -> bool:
        return pod.session.last_request_at is not None and failures.diagnose(self._launcher.read(pod)) is None
