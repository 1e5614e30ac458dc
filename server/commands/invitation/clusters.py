"""What differs between the kinds of cluster in an invitation's commands. Each has a preset in the chart."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, kw_only=True)
class Cluster:
    """How the owner reaches a cluster."""

    needs: str
    """The prerequisites, for the README."""
    access: str
    """What to do if the cluster cannot be read."""
    kubectl: str = "kubectl"
    helm: str = "helm"
    sudo: str = ""
    """The prefix of the commands that the owner types."""
    kubeconfig: str = ""
    """The default, if ``KUBECONFIG`` is unset and this file exists."""
    preparation: tuple[str, ...] = ()
    """Commands that precede the first installation."""
    reader: str = "user 10001"
    """Who reads the data in a task pod."""

    @property
    def programs(self) -> list[str]:
        """The programs that must be installed."""
        return sorted({self.kubectl.split()[0], self.helm.split()[0]})


CLUSTERS = {
    "k3s": Cluster(
        needs="root on the K3s server, and Helm. From another machine, set KUBECONFIG and leave out sudo",
        access="run this with sudo on the K3s server, or set KUBECONFIG",
        sudo="sudo ",
        kubeconfig="/etc/rancher/k3s/k3s.yaml",
    ),
    # MicroK8s includes Helm from 1.25 on, and deprecates enabling several add-ons in one command.
    "microk8s": Cluster(
        needs="root on a node of MicroK8s 1.25 or newer; on Debian, type /snap/bin/microk8s.\n"
        "install.sh enables the add-ons rbac, dns and hostpath-storage. RBAC also restricts your other workloads",
        access="run this with sudo, and see microk8s status",
        kubectl="microk8s kubectl",
        helm="microk8s helm3",
        sudo="sudo ",
        preparation=(
            "microk8s enable rbac",
            "microk8s status --wait-ready --timeout 120 > /dev/null",
            "microk8s enable dns",
            "microk8s status --wait-ready --timeout 120 > /dev/null",
            "microk8s enable hostpath-storage",
        ),
    ),
    "kubernetes": Cluster(
        needs="Helm, kubectl with a cluster administrator's context, and a default StorageClass",
        access="set KUBECONFIG, or run kubectl config use-context",
    ),
    "openshift": Cluster(
        needs="Helm, oc with a cluster administrator's login, and a default StorageClass",
        access="run oc login",
        kubectl="oc",
        reader="group 0",
    ),
}
