"""Distinguishes a pod that waits for what others use from one that can never be scheduled.

Kubernetes reports both alike, so this reads the messages of its scheduler and its quotas, as of 1.34. A cause that is
not known to be temporary counts as permanent.
"""

from __future__ import annotations

import contextlib
import math
import re
import time
from collections.abc import Mapping

from edge.runner.executors.pods.cluster import Cluster
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.failures import PodProblem
from edge.runner.executors.pods.pod import Kind
from edge.runner.executors.pods.sizing import parse as parse_amount
from edge.status.devices import is_gpu
from fl.errors import FLError

NODES_CACHED_S = 30.0
REPORTS_OVERSIZED_FROM = (1, 34)
"""From this version, preemption is "not helpful" on a node that is too small (kubernetes/kubernetes#131345)."""
_NODE_IN_MAINTENANCE = re.compile(r"were unschedulable|\{node\.kubernetes\.io/|untolerated taint\(s\)")
_CLAIM_IN_USE = re.compile(r"cannot allocate all claims")
_NO_VICTIMS = "No preemption victims"


class Shortages:
    """Classifies the problems of one executor's pods."""

    def __init__(self, cluster: Cluster, config: PodConfig) -> None:
        self._cluster = cluster
        self._config = config
        self._nodes: list[dict[str, str]] | None = None
        self._version = (0, 0)
        self._read_at = -math.inf
        self.largest_started = 0
        """The largest ``Kind`` of pod that the cluster has run since the runner started."""

    def awaited(self, problem: PodProblem | None, kind: Kind) -> str:
        """Return what a pod waits for, as a key of ``fl.protocol.pod_room.AWAITED``; empty if waiting may not help."""
        if problem is None or not problem.lacks_room:
            return ""
        if problem.is_queued:
            return "queue"
        if "exceeded quota" in problem.detail:
            return "quota" if _fits_quota(problem.detail) else ""
        causes = problem.detail.partition("preemption:")[0]
        has_started = self.largest_started >= kind
        lacking = re.findall(r"Insufficient ([\w./-]*\w)", causes)
        if (lacking or "Too many pods" in causes) and self._fits_empty_node(problem, lacking, has_started):
            return "gpu" if any(map(is_gpu, lacking)) else "node"
        if has_started and _CLAIM_IN_USE.search(causes):
            return "gpu"
        # The node in maintenance may be one that the pod could not use anyway.
        return "node" if has_started and _NODE_IN_MAINTENANCE.search(causes) else ""

    def _fits_empty_node(self, problem: PodProblem, lacking: list[str], has_started: bool) -> bool:
        self._read_cluster()
        if self._nodes is None:
            return has_started or (self._version >= REPORTS_OVERSIZED_FROM and _NO_VICTIMS in problem.detail)
        requests = {**self._config.limits, **self._config.requests}
        needed = {name: requests.get(name, "0") for name in lacking}
        return any(_is_within(needed, node) for node in self._nodes)

    def _read_cluster(self) -> None:
        if time.monotonic() - self._read_at < NODES_CACHED_S:
            return
        self._read_at = time.monotonic()
        with contextlib.suppress(FLError):  # the last answer stays
            self._nodes = self._cluster.allocatable(self._config.node_selector)
            if self._nodes is None:
                self._version = self._cluster.version()


def _fits_quota(refusal: str) -> bool:
    """Return whether the quota would admit the pod if it were unused.

    Example:
        >>> _fits_quota("exceeded quota: q, requested: cpu=2,pods=1, used: cpu=7,pods=4, limited: cpu=8,pods=4")
        True
        >>> _fits_quota("exceeded quota: q, requested: requests.cpu=16, used: requests.cpu=0, limited: requests.cpu=8")
        False
    """
    match = re.search(r"requested: (\S+), used: \S+, limited: (\S+)", refusal)
    if match is None:
        return False
    requested, limited = (dict(re.findall(r"([^,=]+)=([^,]+)", amounts)) for amounts in match.groups())
    return _is_within(requested, limited)


def _is_within(requested: Mapping[str, str], available: Mapping[str, str]) -> bool:
    return all(parse_amount(amount) <= parse_amount(available.get(name)) for name, amount in requested.items())
