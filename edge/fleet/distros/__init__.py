"""The commands, systemd units and paths of each supported Kubernetes distribution.

Each distribution has one module, which also names the upstream version that its details were checked against.
"""

from __future__ import annotations

from edge.fleet.config.site_config import Site
from edge.fleet.distros import existing, k3s, microk8s
from edge.fleet.distros.distro import Distro

__all__ = ["Distro", "existing", "k3s", "microk8s", "of"]


def of(site: Site) -> Distro:
    """Return the distribution that a site uses."""
    if site.distro == "existing":
        assert site.kubernetes.kubeconfig is not None
        return existing.cluster(site.kubernetes.kubeconfig)
    if site.distro == "microk8s":
        return microk8s.MICROK8S
    return k3s.SERVER if site.kubernetes.role == "server" else k3s.AGENT
