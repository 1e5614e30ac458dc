"""The paths, units and commands of MicroK8s as set up by its snap.

Checked against ``snap/snapcraft.yaml``, ``snap/hooks``, ``scripts`` and ``microk8s-resources`` of the tags v1.34
and v1.36. Commands use absolute paths, because Debian's sudo does not search ``/snap/bin``.
"""

from __future__ import annotations

import ipaddress
from typing import Final

import yaml

from edge.fleet.distros.distro import Distro

SNAP: Final = "microk8s"
PROGRAM: Final = "/snap/bin/microk8s"

DATA: Final = "/var/snap/microk8s/current"
CONTAINERD: Final = f"{DATA}/args/containerd-template.toml"
"""The stock file has had the runtime ``nvidia-container-runtime`` since 2020. ``nvidia-ctk`` must not touch it: it
copies the whole CRI section into a file that containerd reads later, including variables that only the MicroK8s
startup script substitutes."""

POD_CIDR: Final = "10.1.0.0/16"
SERVICE_CIDR: Final = "10.152.183.0/24"

LAUNCH_CONFIGURATION: Final = "/var/snap/microk8s/common/.microk8s.yaml"
"""Read when the snap is installed (MicroK8s 1.28 and later for the CIDRs)."""

STORAGE_CLASS: Final = "microk8s-hostpath"
STORAGE_HELPER_IMAGE: Final = "docker.io/library/busybox:1.28.4"
"""The add-on ``hostpath-storage`` creates each volume in a pod with this image (its ``storage.yaml``)."""

OWN_IMAGES: Final = (
    "calico/cni",
    "calico/kube-controllers",
    "calico/node",
    "coredns/coredns",
    "cdkbot/hostpath-provisioner",
    "library/busybox",
    "pause",
)
"""System images that it needs with the default add-ons. The snap contains none."""

IMAGE_TAGS: Final = {
    "1.34": ("v3.29.3", "v3.29.3", "v3.29.3", "1.12.3", "1.6.0", "1.28.4", "3.10"),
    "1.35": ("v3.29.3", "v3.29.3", "v3.29.3", "1.13.1", "1.6.0", "1.28.4", "3.10"),
    "1.36": ("v3.29.3", "v3.29.3", "v3.29.3", "1.14.3", "1.6.0", "1.28.4", "3.10"),
}
"""The tags of ``OWN_IMAGES`` by track, from the manifests in canonical/microk8s and microk8s-core-addons in June 2026.
``build-scripts/images.txt`` lags behind them. A channel moves, so a rollout also reads the manifests on the host."""


def system_images(channel: str) -> tuple[str, ...]:
    """Return the system images of a channel, as ``name:tag``. For an unknown track the tags are empty.

    Example:
        >>> system_images("1.34/stable")[0], system_images("latest/edge")[0]
        ('calico/cni:v3.29.3', 'calico/cni:')
    """
    tags = IMAGE_TAGS.get(channel.partition("/")[0].removesuffix("-strict"), ("",) * len(OWN_IMAGES))
    return tuple(f"{name}:{tag}" for name, tag in zip(OWN_IMAGES, tags, strict=True))


def launch_configuration(pod_cidr: str, service_cidr: str) -> str:
    """Return the launch configuration for these ranges. The API server's certificate needs the first Service IP."""
    document = {
        "version": "0.1.0",
        "extraCNIEnv": {"IPv4_SUPPORT": True, "IPv4_CLUSTER_CIDR": pod_cidr, "IPv4_SERVICE_CIDR": service_cidr},
        "extraSANs": [str(ipaddress.IPv4Network(service_cidr)[1])],
    }
    text: str = yaml.safe_dump(document, sort_keys=True)
    return text


def base(channel: str) -> str:
    """Return the base snap for a MicroK8s channel: ``core22`` from 1.34 on, ``core20`` before.

    Example:
        >>> base("1.34/stable"), base("1.33/stable"), base("latest/edge")
        ('core22', 'core20', 'core22')
    """
    minor = channel.partition("/")[0].removesuffix("-strict").partition(".")[2]
    return "core20" if minor.isdigit() and int(minor) < 34 else "core22"


def snap_name(file: str) -> str:
    """Return a snap's name, given the name of the file that ``snap download`` creates.

    Example:
        >>> snap_name("microk8s_8511.snap")
        'microk8s'
    """
    return file.partition("_")[0].removesuffix(".snap")


def prerequisite_snaps(channel: str) -> tuple[str, ...]:
    """Return the snaps that must be installed first: the base and ``snapd`` (overlord/snapstate/handlers.go)."""
    return ("snapd", base(channel))


def _renewal(certificate: str) -> str:
    return f"{PROGRAM} refresh-certs --cert {certificate}"


MICROK8S: Final = Distro(
    title="MicroK8s",
    kubectl=f"{PROGRAM} kubectl",
    # The wrapper passes --namespace k8s.io (default-args/ctr), and ctr refuses a second form of that flag.
    ctr=f"{PROGRAM} ctr",
    kubeconfig=f"{DATA}/credentials/client.config",
    units=("snap.microk8s.daemon-kubelite", "snap.microk8s.daemon-containerd"),
    certificates={f"{DATA}/certs/{name}": _renewal(name) for name in ("server.crt", "front-proxy-client.crt")},
    authority=f"{DATA}/certs/ca.crt",
    nvidia_handler="nvidia-container-runtime",
    containerd=f"cat {CONTAINERD}",
    checked_version="1.36",
)
RENEW_AUTHORITY: Final = _renewal("ca.crt")
