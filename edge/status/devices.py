"""The devices (GPUs) that a site's task pods request, and those that its cluster offers.

The runner queries the cluster (``edge.runner.executors.pods.devices``) and writes ``devices.json``. The link reports
the file's contents to the centre, and ``fl site status`` shows them to the owner.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping
from typing import Any

from edge.home import Home
from edge.site_file import SiteFile
from fl.config import load, to_dict
from fl.errors import FLError
from fl.system.files import write_atomic


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Devices:
    """Requested and available devices by resource name, such as ``nvidia.com/gpu`` or ``nvidia.com/mig-1g.10gb``."""

    wanted: Mapping[str, int]
    """Devices requested by each task pod."""
    offered: Mapping[str, int] | None = None
    """Allocatable devices on all nodes, in use or not; ``None`` if the site may not list nodes."""
    on_one_node: Mapping[str, int] = dataclasses.field(default_factory=dict)
    """The largest number on any single node, because a pod cannot span nodes."""

    @property
    def problem(self) -> str:
        """Why no node can satisfy the request; empty if one can, or if the nodes are not visible."""
        if self.offered is None:
            return ""
        for name, count in self.wanted.items():
            available = self.on_one_node.get(name, 0)
            if available >= count:
                continue
            others = ", ".join(f"{number} {other}" for other, number in self.offered.items() if other != name)
            availability = f"no node has more than {available}" if available else "no node has one"
            return f"{count} {name} for a task: {availability}{f'; there are {others}' if others else ''}"
        return ""

    @property
    def gpus(self) -> list[dict[str, Any]]:
        """The cluster's devices, in the format of ``edge.status.probe``."""
        return [{"name": name, "count": count} for name, count in (self.offered or {}).items()]

    @property
    def no_gpus(self) -> str:
        """Why ``gpus`` is empty."""
        return "the cluster offers none" if self.offered is not None else "the cluster does not let the site see nodes"


def is_gpu(resource: str) -> bool:
    """Return whether a resource name denotes a GPU or a GPU partition.

    Example:
        >>> is_gpu("gpu.intel.com/i915"), is_gpu("devices.kubevirt.io/kvm")
        (True, False)
    """
    return re.search(r"nvidia\.com/|amd\.com/|gpu", resource, re.IGNORECASE) is not None


def is_device(resource: str) -> bool:
    """Return whether a resource belongs to a device plugin. Built-in resources have no domain or a Kubernetes one.

    Example:
        >>> is_device("amd.com/gpu"), is_device("memory"), is_device("attachable-volumes-csi.kubernetes.io/x")
        (True, False, False)
    """
    domain, slash, _ = resource.partition("/")
    return bool(slash) and domain != "kubernetes.io" and not domain.endswith(".kubernetes.io")


def count_of(amount: str) -> int:
    """Parse a Kubernetes device count, in which ``1k`` is 1000. Return 0 for any other kind of quantity.

    Example:
        >>> count_of("7"), count_of("1k"), count_of("1Gi")
        (7, 1000, 0)
    """
    digits, thousands = (amount[:-1], 1000) if amount.endswith("k") else (amount, 1)
    return int(digits) * thousands if digits.isdecimal() else 0


def read(home: Home, site: SiteFile) -> Devices | None:
    """Return the runner's latest result, or ``None`` if the site requests no devices from a cluster."""
    if site.pods is None:
        return None
    try:
        return load(Devices, json.loads(home.devices.read_text(encoding="utf-8")))
    except (OSError, ValueError, FLError):
        return None


def write(home: Home, devices: Devices | None) -> None:
    """Write ``devices.json``, or remove it if ``devices`` is ``None``.

    Raises:
        StorageError: If the write fails.
    """
    if devices is None:
        home.devices.unlink(missing_ok=True)
    else:
        write_atomic(home.devices, json.dumps(to_dict(devices)), sync=False)
