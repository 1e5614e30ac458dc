"""The rollout's health gate: decide from collected facts whether upgraded sites are healthy. Does no I/O.

A site passes if its release is deployed, its pods are ready, its GPUs are offered and the centre sees it online. It
must then pass its conformance test, and stay healthy with no pod restart for the soak time. Used by
``edge.fleet.rollout``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from edge.fleet.centre import CentreSiteStatus
from edge.fleet.config.site_config import Site
from edge.fleet.desired_state import IDENTITY_SECRET, DesiredState
from edge.fleet.gpu import nvidia


def fact_value(answers: Mapping[str, Any], fact: str) -> Any:
    """Return the first value collected for a fact, regardless of its arguments."""
    return next((value for name, value in answers.items() if name.startswith(f"{fact}(")), None)


def objects_of(answers: Mapping[str, Any]) -> set[str]:
    """Return all Kubernetes objects found by any ``Objects`` fact."""
    return {name for key, value in answers.items() if key.startswith("Objects(") for name in value or ()}


def release_of(answers: Mapping[str, Any], wanted: DesiredState) -> dict[str, Any] | None:
    """The latest revision of the site's release, if there is one."""
    revisions = _revisions(answers, wanted)
    return dict(revisions[-1]) if revisions else None


def good_revision(answers: Mapping[str, Any], wanted: DesiredState) -> int | None:
    """Return the deployed revision, or the last one before a failure, or ``None`` if none was ever deployed."""
    numbers = {entry["status"]: int(entry["revision"]) for entry in _revisions(answers, wanted)}
    return numbers.get("deployed", numbers.get("superseded"))


def _revisions(answers: Mapping[str, Any], wanted: DesiredState) -> list[dict[str, Any]]:
    name = f"release={wanted.site.release_name})"
    releases = (value for key, value in answers.items() if key.startswith("HelmRelease(") and key.endswith(name))
    return next((release["revisions"] for release in releases if release), [])


def restarts(answers: Mapping[str, Any]) -> dict[str, int]:
    """Return each pod's container restart count."""
    return {pod["name"]: pod["restarts"] for pod in fact_value(answers, "Pods") or ()}


def is_enrolled(answers: Mapping[str, Any]) -> bool:
    """Whether the site has its identity."""
    return f"secret/{IDENTITY_SECRET}" in objects_of(answers)


def devices_of(node: Mapping[str, Any]) -> Mapping[str, int]:
    """The devices that a node offers to pods, by resource."""
    known: Mapping[str, int] = node.get("devices") or {nvidia.MAKER.resource: node["gpus"]}
    return known


def gpus(site: Site, nodes: Iterable[Mapping[str, Any]]) -> tuple[int, int]:
    """Return the number of allocatable GPUs and the expected number."""
    offered = sum(devices_of(node).get(site.gpu.resource_name, 0) for node in nodes)
    return offered, site.gpu.task_count if site.gpu.is_mig else site.gpu.count * site.gpu.replicas


def health_problem(
    answers: Mapping[str, Any], wanted: DesiredState, seen: CentreSiteStatus | None, *, asks_centre: bool
) -> str:
    """Return the reason why a site is unhealthy, or an empty string if it is healthy.

    Args:
        answers: Values of the facts in ``edge.fleet.fact_sets.health``.
        wanted: The site's desired state.
        seen: The site's status at the centre.
        asks_centre: Whether the site must be online at the centre.
    """
    if not wanted.has_release:
        return ""
    release = release_of(answers, wanted)
    if release is None:
        return "there is no release"
    if release["status"] != "deployed":
        return f"the release is {release['status']}"
    if release["digest"] != wanted.digest:
        return f"another release is deployed: {release['digest'] or 'not installed by the fleet'}"
    pods = fact_value(answers, "Pods")
    if pods is None:
        return "the cluster does not respond"
    if not pods:
        return "there is no pod"
    for pod in pods:
        if not pod["is_ready"]:
            return f"pod {pod['name']} is not ready: {pod['reason'] or 'no reason given'}"
    if problem := _serving_problem(answers, wanted):
        return problem
    nodes = fact_value(answers, "Nodes")
    if nodes is not None:
        offered, needed = gpus(wanted.site, nodes)
        if offered < needed:
            return f"pods are offered {offered} of {needed} {wanted.site.gpu.resource_name}: run fl fleet doctor"
    if asks_centre:
        if seen is None or not seen.is_online:
            return "the link is down: the site is offline at the centre"
        if seen.version != wanted.version:
            return f"the site reports {seen.version or 'no version'}, not {wanted.version}"
        if seen.needs_upgrade and not wanted.is_outdated:  # two builds can have one version
            return "the site still needs an upgrade: its image is not of the chart's release"
    return ""


def _serving_problem(answers: Mapping[str, Any], wanted: DesiredState) -> str:
    """Return why no model server is available. Pods that the autoscaler is starting or stopping are no problem."""
    if not wanted.site.is_serving:
        return ""
    pods = fact_value(answers, "ServingPods") or ()
    if any(pod["is_ready"] for pod in pods):
        return ""
    if (wanted.parsed_values["serving"].get("keda") or {}).get("enabled"):  # scaling from or to zero
        pods = [pod for pod in pods if pod["reason"] not in ("Pending", "ContainerCreating", "Running", "Terminating")]
    elif not pods:
        return "there is no model server"
    return f"model server {pods[0]['name']} is not ready: {pods[0]['reason'] or 'no reason given'}" if pods else ""


def restarted(before: Mapping[str, int], after: Mapping[str, int]) -> str:
    """Describe a pod that was restarted or replaced between two checks, or return an empty string."""
    for name, count in after.items():
        if name not in before:
            return f"pod {name} is new"
        if count > before[name]:
            return f"pod {name} restarted"
    removed = sorted(set(before) - set(after))
    return f"pod {removed[0]} is gone" if removed else ""


class HealthGate:
    """Tracks a wave through its gate: sites must become healthy in time, then stay healthy for the soak time.

    Args:
        sites: Ids of the sites to track.
        soak_s: How long all must stay healthy.
        gate_s: How long a site may take to become healthy.
        at_s: The current time on a monotonic clock.
    """

    def __init__(self, sites: Iterable[str], *, soak_s: float, gate_s: float, at_s: float) -> None:
        self.waiting: dict[str, str] = dict.fromkeys(sites, "not checked yet")
        """Sites that are not healthy yet, with the reason."""
        self.unhealthy: dict[str, str] = {}
        """Sites that did not become or stay healthy."""
        self.lost: dict[str, str] = {}
        """Sites that are currently unreachable."""
        self.awaiting_approval: dict[str, str] = {}
        """Sites waiting for approval, with the command that approves them. Their timeout starts after approval."""
        self._steady: dict[str, Mapping[str, int]] = {}
        self._soak_s, self._gate_s, self._began_s = soak_s, gate_s, at_s
        self._since_s = dict.fromkeys(self.waiting, at_s)
        self._healthy_s: float | None = None

    @property
    def watched(self) -> list[str]:
        """Sites that still have to be checked."""
        return [name for name in (*self.waiting, *self._steady) if name not in self.unhealthy]

    def record_check(self, name: str, reason: str, restarts: Mapping[str, int]) -> None:
        """Record a health check: the problem, if any, and the pods' restart counts."""
        self.lost.pop(name, None)
        self.awaiting_approval.pop(name, None)
        if name in self._steady:
            reason = reason or restarted(self._steady[name], restarts)
            if reason:
                self.unhealthy[name] = f"during the soak: {reason}"
        elif reason:
            self.waiting[name] = reason
        else:
            del self.waiting[name]
            self._steady[name] = restarts

    def record_join_request(self, name: str, words: str, at_s: float) -> None:
        """Record that a site is waiting for approval, which resets its timeout."""
        self.lost.pop(name, None)
        self.awaiting_approval[name] = self.waiting[name] = words
        self._since_s[name] = at_s

    def postpone(self, names: Iterable[str], seconds: float) -> None:
        """Extend the timeouts of sites that were not checked for that long."""
        for name in names:
            self._since_s[name] += seconds

    def missed(self, name: str, error: str) -> None:
        """Record that a site is unreachable. The gate does not wait for it."""
        self.lost[name] = error

    def is_over(self, at_s: float) -> bool:
        """Return whether the gate has finished, and mark sites that timed out as unhealthy.

        The gate waits up to ``gate_s`` for approvals, then finishes and leaves those sites waiting.
        """
        late = [name for name in self.waiting if name not in (*self.lost, *self.unhealthy, *self.awaiting_approval)]
        self.unhealthy |= {name: self.waiting[name] for name in late if at_s - self._since_s[name] > self._gate_s}
        if any(name not in self.unhealthy for name in late):
            return False
        if self.awaiting_approval and at_s - self._began_s <= self._gate_s:
            return False
        self._healthy_s = at_s if self._healthy_s is None else self._healthy_s
        return at_s - self._healthy_s >= self._soak_s
