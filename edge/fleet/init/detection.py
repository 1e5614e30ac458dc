"""Derives a host's settings from the facts of the worker's action ``detect``. Does no I/O."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from edge.fleet import cluster_versions, preflight
from edge.fleet.config.site_config import Site
from edge.fleet.distros import existing, k3s, microk8s
from edge.fleet.gate import fact_value
from edge.fleet.init.openssh import Contact
from edge.fleet.skew import numbers
from fl.config import load
from fl.errors import ConfigError

OWN_KUBECONFIGS = {"k3s": k3s.SERVER.kubeconfig, "microk8s": microk8s.MICROK8S.kubeconfig}
KUBECONFIGS = (*OWN_KUBECONFIGS.values(), "/etc/kubernetes/admin.conf", "/root/.kube/config")

CUDA = {13: ("580", "7.5"), 12: ("525", "5.0")}
"""The oldest driver and compute capability for each CUDA image, as in the Containerfile's labels."""

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_RANGES: tuple[dict[str, str], ...] = (
    {},
    {"pod_cidr": "172.28.0.0/16", "service_cidr": "172.29.0.0/16"},
    {"pod_cidr": "10.198.0.0/16", "service_cidr": "10.199.0.0/16"},
    {"pod_cidr": "192.168.192.0/19", "service_cidr": "192.168.224.0/19"},
)

Answers = Mapping[str, Any]


@dataclasses.dataclass(kw_only=True)
class Host:
    """What was detected on a host."""

    contact: Contact
    name: str
    architecture: str
    cpus: int
    distro: str
    kubernetes: dict[str, str] = dataclasses.field(default_factory=dict)
    installed_version: str = ""
    """The K3s version or MicroK8s channel that a fleet has installed."""
    cluster: str
    """Equal for hosts that manage the same cluster."""
    gpu: dict[str, int] = dataclasses.field(default_factory=dict)
    warnings: list[str] = dataclasses.field(default_factory=list)


def kubectl(kubeconfig: str) -> str:
    """Return a kubectl command that runs only if the kubeconfig exists."""
    return f"test -f {shlex.quote(kubeconfig)} && {existing.cluster(kubeconfig).kubectl_within(15)}"


def describe(
    contact: Contact, answers: Answers, *, distro: str, kubeconfigs: Sequence[str], gateway: Mapping[str, Any]
) -> Host:
    """Return a host's settings. ``distro`` is for a host without Kubernetes.

    Raises:
        ConfigError: If no fleet file would work on it.
    """
    system = fact_value(answers, "OsRelease")
    if system is None:
        raise ConfigError("the host has no /etc/os-release", hint="a site needs Linux")
    if system["arch"] not in _ARCHITECTURES:
        raise ConfigError(f"the architecture is {system['arch']!r}", hint="a site needs 64-bit Linux on amd64 or arm64")
    machine = fact_value(answers, "Machine")
    host = Host(
        contact=contact,
        name=machine["name"],
        architecture=_ARCHITECTURES[system["arch"]],
        cpus=int(machine["cpus"] or 1),
        distro=distro,
        cluster=contact.host_key.name,
    )
    if not _detect_cluster(host, answers, kubeconfigs):
        if distro == "existing" or preflight.is_installed(answers) or "kubelet" in machine:
            raise ConfigError(
                "kubectl finds no running cluster that has this host as a node",
                hint="start the host's Kubernetes, or give its --kubeconfig; add a K3s agent to the fleet file later",
            )
        if system["id"] not in preflight.SYSTEMS:
            raise ConfigError(
                f"the fleet installs Kubernetes only on Debian and Ubuntu, not on {system['name']!r}",
                hint="install K3s or MicroK8s there first",
            )
        _plan_cluster(host, answers, gateway)
    _detect_gpus(host, fact_value(answers, "NvidiaGpus"))
    return host


def _detect_cluster(host: Host, answers: Answers, kubeconfigs: Sequence[str]) -> bool:
    """Record the host's cluster, and return whether it has one."""
    for distro in OWN_KUBECONFIGS:
        if distro in fact_value(answers, "InstalledParts"):
            host.distro = distro
            host.installed_version = _installed_version(distro, answers)
            host.warnings.append(f"a fleet has installed {distro} here: copy any kubernetes keys from its fleet file")
            return True
    for kubeconfig in kubeconfigs:
        nodes = answers[f"Nodes(kubectl={kubectl(kubeconfig)})"] or ()
        # Any other file may lead to a cluster elsewhere, which has neither this host's data nor its images.
        is_local = kubeconfig in OWN_KUBECONFIGS.values()
        if any(is_local or node["boot_id"] == fact_value(answers, "BootId") for node in nodes):
            host.distro = "existing"
            host.kubernetes = {"kubeconfig": kubeconfig}
            if len(nodes) > 1 or not is_local:
                host.cluster = min(f"{node['name']} {node['boot_id']}" for node in nodes)
            return True
    return False


def _installed_version(distro: str, answers: Answers) -> str:
    version = cluster_versions.installed_version(distro, answers)
    if distro == "k3s" or not version:
        return version
    # A snap that was installed from a file tracks no channel.
    track = ".".join(map(str, cluster_versions.minor(version)))
    return f"{max(track, min(microk8s.IMAGE_TAGS), key=numbers)}/stable"


def _plan_cluster(host: Host, answers: Answers, gateway: Mapping[str, Any]) -> None:
    """Choose address ranges that the host does not use, and warn of the preflight checks that still fail."""
    for ranges in _RANGES:
        kubernetes = {**ranges, "channel": cluster_versions.NEW_FLEET["microk8s"]}
        site = load(Site, {"id": "host", "host": host.contact.host, "distro": host.distro, "kubernetes": kubernetes})
        problems = preflight.problems(site, answers, {"gateway": gateway})
        if all(check != "cidr" for check, _, _ in problems):
            break
    host.kubernetes = dict(ranges)
    if cgroup := cluster_versions.cgroup_problem(host.distro, cluster_versions.NEW_FLEET[host.distro], answers):
        problems.append(("cgroup-v1", *cgroup))
    host.warnings += [f"{finding}; fix before the rollout: {fix}" for _, finding, fix in problems]


def _detect_gpus(host: Host, gpus: Mapping[str, Any]) -> None:
    devices = gpus["devices"]
    if not devices:
        if gpus["problem"] != "no nvidia-smi":
            host.warnings.append(f"it trains on the CPU, because nvidia-smi reports {gpus['problem']!r}")
        return
    if any(device["is_mig"] or "nvgpu" in device["name"] for device in devices):
        host.warnings.append("it trains on the CPU: set gpu in the fleet file for MIG partitions or a Jetson")
        return
    driver = devices[0]["driver"]
    capability = min((device["compute_capability"] for device in devices), key=numbers)
    for cuda, (min_driver, min_capability) in CUDA.items():
        if numbers(driver) >= numbers(min_driver) and numbers(capability) >= numbers(min_capability):
            if cuda == 12 and numbers(capability) >= (10,):  # the CUDA 12.6 build has no kernels for Blackwell
                break
            host.gpu = {"count": len(devices), "cuda": cuda}
            return
    host.warnings.append(
        f"it trains on the CPU, because no task image supports driver {driver} with compute capability "
        f"{capability or 'unknown'}; see docs/reference/images.md"
    )
