"""Raises a host's limits for TCP buffers. Pods that start afterwards inherit them, on every Kubernetes version."""

from __future__ import annotations

from edge.fleet.config.site_config import Site
from edge.fleet.operations import k3s
from fl.link.tcp_buffers import SYSCTLS

SYSCTL = "/etc/sysctl.d/60-fedfleet-tcp.conf"
"""The low number lets an administrator's own files take precedence at boot."""
SYSCTL_TEXT = "".join(f"{key}={value}\n" for key, value in SYSCTLS.items())
PART = "sysctl-tcp"


def is_tuned(site: Site) -> bool:
    """Return whether the fleet raises the limits. The nodes of an existing cluster belong to its administrator."""
    return site.distro != "existing" and site.kubernetes.tune_tcp


def tune(site: Site) -> None:
    """Raise the limits, or restore them if the setting was turned off."""
    if is_tuned(site):
        k3s.kernel(name="host: raise the TCP buffer limits", path=SYSCTL, content=SYSCTL_TEXT, part=PART)
    elif site.distro != "existing":
        restore()


def restore() -> None:
    """Restore the limits that the host had before."""
    k3s.kernel_restored(name="host: restore the TCP buffer limits", path=SYSCTL, part=PART)
