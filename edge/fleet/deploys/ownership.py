"""Refusals that protect an owner's cluster and volumes. Deploys call them before their first change."""

from __future__ import annotations

import fnmatch
import shlex
from pathlib import PurePosixPath

from edge.fleet.config.site_config import Site
from edge.fleet.desired_state import DesiredState
from edge.fleet.distros import k3s, microk8s
from edge.fleet.facts.claims import UNKNOWN, ForeignClaims
from edge.fleet.facts.cluster import K3sState, SnapState
from edge.fleet.facts.directories import Entries
from edge.fleet.facts.release import HelmRelease, InstalledParts
from edge.fleet.facts.system import FileOf
from edge.fleet.operations.command import FactError, read_fact
from edge.fleet.operations.k3s import APPLIED
from fl.system.text import join_names

PREFERRED_LAUNCH_CONFIGURATIONS = ("/etc/microk8s.yaml", "/root/snap/microk8s/common/.microk8s.yaml")
"""MicroK8s reads the first launch configuration that exists, and these precede the fleet's (snap/hooks/install)."""

_VOLUMES = {
    "k3s": ("/var/lib/rancher/k3s", "storage", "pvc-*_{namespace}_{claim}"),
    "microk8s": ("/var/snap/microk8s", "common/default-storage", "{namespace}-{claim}-pvc-*"),
}
"""The directory that uninstalling deletes, its subdirectory with volumes, and the name of a claim's volume."""


def check_cluster(desired: DesiredState) -> None:
    """Raise ``FactError`` if the rollout would replace or reconfigure a cluster of the host's owner."""
    if desired.site.distro == "microk8s":
        _check_launch_configuration(desired.site)
    if desired.site.distro == "existing" or desired.site.distro in read_fact(InstalledParts):
        return
    cluster = _owners_k3s(desired) if desired.site.distro == "k3s" else _owners_microk8s(desired.site)
    if cluster:
        raise FactError(
            f"{cluster} was not installed by the fleet; set distro: existing and "
            f"kubernetes.kubeconfig: {desired.distro.kubeconfig} for this site"
        )


def check_volumes(site: Site) -> None:
    """Raise ``FactError`` if uninstalling the cluster would delete data, which can be too large to copy."""
    for distro in sorted(read_fact(InstalledParts) & _VOLUMES.keys()):
        root, subdirectory, pattern = _VOLUMES[distro]
        names = read_fact(Entries, path=f"{root}/{subdirectory}")
        expendable = {"lost+found"}
        for claim in _own_claims(site):
            expendable.update(fnmatch.filter(names, pattern.format(namespace=site.namespace, claim=claim)))
        paths = [f"{root}/{subdirectory}/{name}" for name in names if name not in expendable]
        paths += [mount.path for mount in site.data if PurePosixPath(mount.path).is_relative_to(root)]
        if paths:
            raise FactError(
                f"removing {distro} would delete {join_names(paths, 3)}: move that data out of {root} first"
            )


def volume_patterns(site: Site) -> list[str]:
    """Return shell patterns for the directories of a site's volumes in a cluster that the fleet installed."""
    patterns = []
    for distro in sorted(read_fact(InstalledParts) & _VOLUMES.keys()):
        root, subdirectory, pattern = _VOLUMES[distro]
        for claim in _own_claims(site):
            name = pattern.format(namespace=site.namespace, claim=shlex.quote(claim))
            patterns.append(f"{root}/{subdirectory}/{name}")
    return patterns


def check_claims(desired: DesiredState) -> None:
    """Raise ``FactError`` if deleting the site's namespaces would delete an owner's claim, and with it the data."""
    values = desired.parsed_values
    release = desired.site.release_name
    namespaces = []
    if f"namespace-{desired.site.namespace}" in read_fact(InstalledParts):
        namespaces.append(desired.site.namespace)
    installed = read_fact(HelmRelease, helm=desired.helm, release=release, namespace=desired.site.namespace)
    task_namespace = (values.get("tasks") or {}).get("namespace") or {}
    has_task_pods = (values.get("runner") or {}).get("mode", "pod") == "pod"
    if installed and has_task_pods and task_namespace.get("create", True):
        namespaces.append(task_namespace.get("name", "fl-tasks"))
    for namespace in namespaces:
        claims = read_fact(ForeignClaims, kubectl=desired.kubectl, namespace=namespace, release=release).split()
        if UNKNOWN in claims:
            raise FactError(
                f"cannot list the PersistentVolumeClaims that removing the namespace {namespace} would delete: "
                "start the cluster, or allow that in the kubeconfig's role"
            )
        if claims:
            raise FactError(
                f"removing the namespace {namespace} would delete the owner's PersistentVolumeClaim "
                f"{join_names(claims, 3)}: save its data, and delete it first"
            )


def _own_claims(site: Site) -> list[str]:
    """Return the names of the claims for which the chart has volumes provisioned, as its ``fl.fullname`` does."""
    chart = site.values.get("nameOverride") or "fl-site"
    name = site.release_name if chart in site.release_name else f"{site.release_name}-{chart}"
    name = (site.values.get("fullnameOverride") or name[:40]).removesuffix("-")
    return [f"{name}-home", f"{name}-models"]


def _owners_k3s(desired: DesiredState) -> str:
    state = read_fact(K3sState)
    if state is None:
        return f"the K3s in {k3s.SERVER_FILES}" if read_fact(FileOf, path=k3s.CREDENTIALS) else ""
    # A K3s of the bundle's version that runs with the fleet's configuration has no settings of the owner to lose.
    is_configured = read_fact(FileOf, path=APPLIED) is not None
    is_wanted = state.version == desired.need("k3s").version and state.role == desired.site.kubernetes.role
    return "" if is_configured and is_wanted else f"k3s {state.version}"


def _owners_microk8s(site: Site) -> str:
    """One of the site's channel is accepted, because the fleet only holds it and enables add-ons."""
    snap = read_fact(SnapState, snap=microk8s.SNAP)
    if snap is None or (snap.tracking == site.kubernetes.channel and not snap.is_disabled):
        return ""
    return f"microk8s {snap.tracking}"


def _check_launch_configuration(site: Site) -> None:
    has_ranges = site.kubernetes.pod_cidr or site.kubernetes.service_cidr
    if not has_ranges or read_fact(SnapState, snap=microk8s.SNAP):
        return
    for path in PREFERRED_LAUNCH_CONFIGURATIONS:
        if read_fact(FileOf, path=path):
            raise FactError(
                f"MicroK8s would read {path} and ignore kubernetes.pod_cidr and service_cidr: "
                "move that file away, or set the ranges only there"
            )
