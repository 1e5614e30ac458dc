"""Constants and configuration for NVIDIA GPUs: the host's driver and container toolkit, and the device plugin.

Checked against the chart of k8s-device-plugin 0.17.4 and its changes up to 0.20.0, ``packaging/debian/control`` of
nvidia-container-toolkit 1.20, and docs.nvidia.com.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

import yaml

from edge.fleet.gpu.vendor import Vendor
from edge.fleet.skew import numbers

RUNTIME_CLASS: Final = "nvidia"
MAKER: Final = Vendor(resource="nvidia.com/gpu", runtime_class=RUNTIME_CLASS)

MIG: Final = "nvidia.com/mig-"
"""Resource name prefix of MIG profiles, such as ``nvidia.com/mig-1g.10gb`` (10 GB of a GPU's memory)."""

DEFAULT_MIN_DRIVER: Final = "550"
"""Minimum driver version if neither the fleet file nor the task image states one."""

TOOLKIT: Final = "nvidia-container-toolkit"
TOOLKIT_PACKAGES: Final = ("libnvidia-container1", "libnvidia-container-tools", f"{TOOLKIT}-base", TOOLKIT)
"""All packages that an air-gapped host needs. Debian's repository has none of them."""

TOOLKIT_CHECKED_VERSION: Final = "1.20"
"""Newest toolkit version that this code was checked against."""

PLUGIN: Final = "nvidia-device-plugin"
"""Name of the device plugin's release, namespace and chart."""

PLUGIN_CHECKED_VERSION: Final = "0.20"
"""Newest chart version that this code was checked against."""

PLUGIN_IMAGE: Final = "k8s-device-plugin"
"""Name of the image that the chart uses, with the chart's version as its tag."""

LABEL: Final = "nvidia.com/gpu.present"
PLUGIN_NODE_LABELS: Final[Mapping[str, str]] = {
    LABEL: "true",
    "feature.node.kubernetes.io/pci-10de.present": "true",
    "feature.node.kubernetes.io/cpu-model.vendor_id": "NVIDIA",
}
"""Since 0.15.0 the plugin is scheduled only on nodes with one of these labels. The first is for manual use. The others
come from node-feature-discovery, which the chart includes but does not enable."""

LOGS: Final = f"-n {PLUGIN} logs -l app.kubernetes.io/name={PLUGIN}"
"""Arguments for ``kubectl`` that print the plugin's logs."""


def driver_installation(version: str, *, is_ubuntu: bool) -> str:
    """Return the command that installs a driver: Ubuntu's per-branch package, or the one from NVIDIA's repository.

    Example:
        >>> driver_installation("550.54", is_ubuntu=True), driver_installation("550", is_ubuntu=False)
        ('apt-get install nvidia-driver-550-server', 'apt-get install cuda-drivers')
    """
    return (
        f"apt-get install nvidia-driver-{version.partition('.')[0]}-server"
        if is_ubuntu
        else "apt-get install cuda-drivers"
    )


def incompatibility(driver: str, capabilities: Iterable[str], *, min_driver: str, min_capability: str) -> str:
    """Return why a host's GPUs cannot run the task image, or an empty string. Unknown versions are accepted."""
    is_cuda_13 = numbers(min_driver) >= (580,)
    older = ", or bundle fl-site-cuda12 and set gpu.cuda: 12" if is_cuda_13 else ""
    for capability in capabilities:
        if capability and numbers(capability) < numbers(min_capability):
            return f"a GPU has compute capability {capability}, but {min_capability} is required: replace it{older}"
    # Some JetPack 6 releases report the driver as N/A (OE4T/linux-tegra-5.10#17).
    if numbers(driver) and numbers(driver) < numbers(min_driver):
        return f"NVIDIA's driver is {driver}, but {min_driver} is required: install a newer one{older}"
    return ""


def runtime_class(handler: str) -> dict[str, Any]:
    """Return the RuntimeClass manifest for GPU pods, given containerd's name for the NVIDIA runtime."""
    return {
        "apiVersion": "node.k8s.io/v1",
        "kind": "RuntimeClass",
        "metadata": {"name": RUNTIME_CLASS},
        "handler": handler,
    }


def plugin_values(sharing: str, replicas: int, resource: str = MAKER.resource) -> str:
    """Values of the device plugin's chart, as YAML.

    Args:
        sharing: ``time-slicing`` offers each device ``replicas`` times.
        replicas: Number of time slices per device.
        resource: Resource name. A MIG profile selects the ``mixed`` MIG strategy.
    """
    values: dict[str, Any] = {"runtimeClassName": RUNTIME_CLASS}
    is_mig = resource.startswith(MIG)
    if sharing == "time-slicing":
        config: dict[str, Any] = {"version": "v1"}
        if is_mig:
            config["flags"] = {"migStrategy": "mixed"}
        config["sharing"] = {"timeSlicing": {"resources": [{"name": resource, "replicas": replicas}]}}
        values["config"] = {"map": {"default": yaml.safe_dump(config, sort_keys=True)}}
    elif is_mig:
        values["migStrategy"] = "mixed"
    text: str = yaml.safe_dump(values, sort_keys=True)
    return text


def plugin_digest(chart: str, values: str) -> str:
    """Digest of the device plugin's release."""
    return hashlib.sha256(f"{chart}{values}".encode()).hexdigest()[:16]
