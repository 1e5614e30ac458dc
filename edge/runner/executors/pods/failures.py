"""Interprets a task pod's Kubernetes status for the pod executor: why the pod is not running, and whether to retry.

The summaries written here are safe to send to the centre. Kubernetes' own messages are kept separate, for the site's
owner only, because they may name volumes, paths and images.

A pod that was evicted, preempted or drained, or whose node failed or was reclaimed, is *lost*, and its task can be
retried. A pod that fails because of its image, memory or deadline would fail again.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from typing import Any

from edge.runner.executors.pods.spec import TASK
from edge.status.devices import is_gpu
from fl.errors import BusyError
from fl.system.text import one_line

MAX_MESSAGE_CHARS = 400
_LOST_REASONS = {
    "Evicted": "the node evicted it",
    "Preempting": "it was preempted by a pod of higher priority",
    "Preempted": "it was preempted by a pod of higher priority",
    "Shutdown": "its node was shut down",
    "NodeShutdown": "its node was shut down",
    "Terminated": "its node was shut down",
    "NodeLost": "its node was lost",
    "NodeAffinity": "its node no longer matches its node affinity",
    "UnexpectedAdmissionError": "its node could not allocate its devices",
}
_STORAGE_EXCEEDED = ("exceeds the limit", "exceeds the total limit", "exceeded its local ephemeral storage limit")
"""Phrases in the kubelet's message (pkg/kubelet/eviction) when it evicts a pod for exceeding its storage limit."""
_DISRUPTION_REASONS = {
    "PreemptionByScheduler": "it was preempted by a pod of higher priority",
    "DeletionByTaintManager": "its node was tainted or lost",
    "EvictionByEvictionAPI": "its node was drained",
    "DeletionByPodGC": "its node is gone",
    "TerminationByKubelet": "the kubelet terminated it",
}
_PERMANENT_IMAGE_ERRORS = ("ErrImageNeverPull", "InvalidImageName")
_IMAGE_ERRORS = (
    "ErrImagePull",
    "ImagePullBackOff",
    "ImageInspectError",
    "RegistryUnavailable",
    *_PERMANENT_IMAGE_ERRORS,
)
_START_ERRORS = ("CreateContainerConfigError", "CreateContainerError", "RunContainerError")


@dataclasses.dataclass(frozen=True, slots=True)
class PodProblem:
    """Why a pod is not running its task."""

    summary: str
    detail: str = ""
    """Kubernetes' own message."""
    is_lost: bool = False
    """Whether the pod was lost, so that the task can be retried."""
    is_waiting: bool = False
    """Whether the problem may resolve itself, and so counts only after a timeout."""
    is_image: bool = False
    """Whether the shorter timeout for image pulls applies."""
    is_resource_kill: bool = False
    """Whether node pressure or a lack of memory ended the pod, which its requests make more or less likely."""
    is_queued: bool = dataclasses.field(default=False, kw_only=True)
    """Whether a scheduling gate holds the pod, as Kueue's does."""

    @property
    def lacks_room(self) -> bool:
        """Whether the pod waits for a node, a queue or the quota."""
        return self.is_waiting and not self.is_image

    @property
    def lacks_only_gpu(self) -> bool:
        """Whether the scheduler or the quota names a GPU, and nothing that a pod without one could hold."""
        lacking = re.findall(r"Insufficient ([\w./-]*\w)", self.detail)
        lacking += re.findall(r"Too many pods|ReadWriteOncePod", self.detail)
        for requested in re.findall(r"requested: (\S+)", self.detail):
            lacking += re.findall(r"(?:requests\.)?([^,=]+)=", requested)
        return bool(lacking) and all(map(is_gpu, lacking))


def diagnose(pod: Mapping[str, Any] | None) -> PodProblem | None:
    """Return a pod's problem, or ``None`` if it has none.

    Args:
        pod: The pod from the API server; ``None`` if it does not exist.
    """
    if pod is None:
        return PodProblem("its pod was deleted", is_lost=True)
    status = pod.get("status", {})
    eviction_message = status.get("message") or ""
    if status.get("reason") == "Evicted" and any(phrase in eviction_message for phrase in _STORAGE_EXCEEDED):
        limit = "shared_memory_mib" if 'volume "shm"' in eviction_message else "scratch_mib"
        return PodProblem(f"its pod wrote more than the site allows ({limit})", _detail(eviction_message))
    if disruption := _disruption(status):
        return dataclasses.replace(disruption, is_resource_kill=status.get("reason") == "Evicted")
    if pod.get("metadata", {}).get("deletionTimestamp"):
        return PodProblem("its pod was deleted", is_lost=True)
    # A sidecar keeps the pod in the phase Running after the task's container has ended.
    terminated = _terminated(status)
    if status.get("phase") == "Failed" or terminated.get("exitCode") or terminated.get("reason") == "OOMKilled":
        return _failed(status)
    if status.get("phase") == "Succeeded" or terminated:
        return PodProblem("its pod exited unexpectedly", is_lost=True)
    return _waiting(status)


def describe_wait(pod: Mapping[str, Any] | None) -> PodProblem:
    """Return what a pending pod is waiting for, for the start timeout's error message."""
    problem = diagnose(pod)
    if problem is not None:
        return problem
    names = {state for container in _container((pod or {}).get("status", {})) for state in container.get("state", {})}
    return PodProblem("it was still being created" if "waiting" in names or not names else "it did not call the runner")


def of_quota(refusal: BusyError) -> PodProblem:
    """Return the problem of a pod that the namespace's quota has refused."""
    return PodProblem("its pod exceeds the quota", refusal.message, is_waiting=True)


def _disruption(status: Mapping[str, Any]) -> PodProblem | None:
    """Return the disruption that terminated a pod, or ``None``."""
    for condition in status.get("conditions") or ():
        if condition.get("type") == "DisruptionTarget" and condition.get("status") == "True":
            description = _DISRUPTION_REASONS.get(condition.get("reason", ""), "the cluster disrupted it")
            return PodProblem(description, _detail(condition.get("message")), is_lost=True)
    lost = _LOST_REASONS.get(status.get("reason", ""))
    return PodProblem(lost, _detail(status.get("message")), is_lost=True) if lost else None


def _failed(status: Mapping[str, Any]) -> PodProblem:
    reason = status.get("reason", "")
    if reason == "DeadlineExceeded":
        return PodProblem("its pod ran longer than the site allows")
    if reason.startswith("OutOf"):
        # The kubelet rejected the pod, because another pod used the resources after scheduling.
        return PodProblem("its node no longer had enough resources", _detail(status.get("message")), is_lost=True)
    if terminated := _terminated(status):
        if terminated.get("reason") == "OOMKilled":
            return PodProblem("its pod exceeded the site's memory limit (OOMKilled)", is_resource_kill=True)
        description = f"its pod's process exited with status {terminated.get('exitCode')}"
        return PodProblem(description, _detail(terminated.get("message") or terminated.get("reason")))
    return PodProblem(f"its pod failed ({reason or 'no reason given'})", _detail(status.get("message")))


def _waiting(status: Mapping[str, Any]) -> PodProblem | None:
    for condition in status.get("conditions") or ():
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            if condition.get("reason") == "SchedulingGated":
                return PodProblem("its pod waits in a queue of the cluster", is_waiting=True, is_queued=True)
            return PodProblem("no node can take its pod", _detail(condition.get("message")), is_waiting=True)
    for container in _container(status):
        state = container.get("state", {}).get("waiting") or {}
        reason, message = state.get("reason", ""), state.get("message")
        if reason in _IMAGE_ERRORS:
            description = f"the image cannot be pulled ({reason})"
            return PodProblem(
                description, _detail(message), is_waiting=reason not in _PERMANENT_IMAGE_ERRORS, is_image=True
            )
        if reason in _START_ERRORS:
            # This also occurs until the pod's Secret exists, so wait for the timeout.
            description = f"its container cannot be created ({reason})"
            return PodProblem(description, _detail(message), is_waiting=True, is_image=True)
    return None


def _container(status: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """Return the status of the task container."""
    return [container for container in status.get("containerStatuses") or () if container.get("name") == TASK]


def _terminated(status: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return how the task container has ended; empty if it has not."""
    return next((container.get("state", {}).get("terminated") or {} for container in _container(status)), {})


def _detail(message: str | None) -> str:
    return one_line(message or "", MAX_MESSAGE_CHARS)
