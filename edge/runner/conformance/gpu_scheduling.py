"""Tells a busy GPU from one that no task can get. The messages are those of Kubernetes 1.34."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from edge.runner.conformance.checks import NoReplyError
from edge.runner.executors.pods.config import PodConfig
from edge.status.conformance import TRY_WHEN_IDLE
from edge.status.devices import count_of, is_gpu

Objects = Sequence[Mapping[str, Any]]
FIX = "check the device plugin, and the chart's gpu.tolerations, gpu.nodeSelector, nodeName and tasks.quota"


def explain(obstacle: str, config: PodConfig, nodes: Objects, tolerations: Objects) -> NoReplyError:
    """Return the result for a pod with a GPU that cannot be placed, although one without has run.

    Args:
        obstacle: The message of the scheduler or of a ResourceQuota.
        config: The pod's configuration.
        nodes: The nodes that match its selector; empty if the site may not list them.
        tolerations: The pod's tolerations, including those that admission has added.
    """
    busy = NoReplyError(f"the GPU is busy: {obstacle}", TRY_WHEN_IDLE, status="skipped")
    unreachable = NoReplyError(f"no pod can get the GPU: {obstacle}", FIX, status="failed")
    is_quota_used = re.search(r"used: .*=[1-9].*limited: ", obstacle) is not None
    if is_quota_used or config.queue:
        return busy
    if "Insufficient " not in obstacle and "cannot allocate" not in obstacle:
        return unreachable
    # A node without any GPU is described as insufficient too.
    gpu_nodes = [node for node in nodes if _offers_gpu(node, config)]
    if gpu_nodes and not any(_admits(node, tolerations) for node in gpu_nodes):
        return unreachable
    if gpu_nodes and "volume" not in obstacle.lower():
        return busy
    cause = f"not checked, because the GPU is busy, missing or out of reach: {obstacle}"
    return NoReplyError(cause, f"unless another workload has it, {FIX}", status="warning")


def _offers_gpu(node: Mapping[str, Any], config: PodConfig) -> bool:
    allocatable = node["status"].get("allocatable") or {}
    return any(count_of(allocatable.get(name, "0")) for name in config.limits if is_gpu(name))


def _admits(node: Mapping[str, Any], tolerations: Objects) -> bool:
    for taint in node.get("spec", {}).get("taints") or ():
        is_tolerated = any(_tolerates(toleration, taint) for toleration in tolerations)
        if taint["effect"] != "PreferNoSchedule" and not is_tolerated:
            return False
    return True


def _tolerates(toleration: Mapping[str, Any], taint: Mapping[str, Any]) -> bool:
    for field in ("key", "effect"):
        if toleration.get(field) and toleration[field] != taint[field]:
            return False
    return bool(toleration.get("operator") == "Exists" or toleration.get("value", "") == taint.get("value", ""))
