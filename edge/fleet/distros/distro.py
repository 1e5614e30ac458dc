"""The ``Distro`` record, through which deploys and the doctor use any Kubernetes distribution."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Distro:
    """The commands and paths of a Kubernetes distribution on a host.

    Commands use absolute paths, because sudo searches only its ``secure_path``, which lacks ``/snap/bin`` on Debian
    and ``/usr/local/bin`` on Red Hat systems.
    """

    title: str
    """Display name."""
    kubectl: str
    """Its ``kubectl``."""
    ctr: str
    """The client of its containerd."""
    kubeconfig: str
    """Path of the admin kubeconfig."""
    units: tuple[str, ...] = ()
    """The systemd units that it may have on this host."""
    certificates: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Paths of certificates that expire, each with the command that renews it."""
    authority: str = ""
    """Path of the CA certificate, if strict clients are known to reject it."""
    nvidia_handler: str = "nvidia"
    """Name of the NVIDIA runtime handler in its containerd."""
    containerd: str = "containerd config dump"
    """Command that prints its containerd configuration."""
    nvidia_setup_command: str = "nvidia-ctk runtime configure --runtime=containerd && systemctl restart containerd"
    """Command that registers the NVIDIA runtime with containerd once the toolkit is installed."""
    checked_version: str = ""
    """Newest Kubernetes minor version whose sources these details were checked against."""

    def kubectl_within(self, seconds: int) -> str:
        """Return the ``kubectl`` command with a request timeout."""
        return f"{self.kubectl} --request-timeout={seconds}s"
