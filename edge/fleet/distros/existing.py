"""``distro: existing``: use a cluster that is already installed. Its kubeconfig path identifies the distribution."""

from __future__ import annotations

import dataclasses
import shlex

from edge.fleet.distros import k3s, microk8s
from edge.fleet.distros.distro import Distro


def cluster(kubeconfig: str) -> Distro:
    """Return the distribution for a kubeconfig path on the host.

    A separately installed K3s or MicroK8s has its own ``kubectl`` and containerd, often the only ones on the host.
    """
    for known in (k3s.SERVER, microk8s.MICROK8S):
        if kubeconfig == known.kubeconfig:
            return dataclasses.replace(known, title=f"{known.title} (existing cluster)")
    return Distro(
        title="Kubernetes",
        kubectl=f"kubectl --kubeconfig {shlex.quote(kubeconfig)}",
        ctr="ctr -n k8s.io",
        kubeconfig=kubeconfig,
        checked_version="1.37",
    )
