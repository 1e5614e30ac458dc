"""Estimates the disk space that a rollout adds to a host, for ``plan``, ``apply`` and the doctor.

A layer is stored three times: among the fleet's blobs, in containerd's content store, and unpacked. The last two may be
on another file system than the first.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from edge.fleet import preflight, tools
from edge.fleet.desired_state import DesiredState
from edge.fleet.distros import k3s, microk8s
from edge.fleet.gate import fact_value

MIB = 2**20
USUAL_RATIO = 3
"""Of a layer's unpacked to its compressed size. fedfleet's images have 1.8 to 3.3."""
MAX_RATIO = 10
INSTALLED_RATIOS = {"k3s": 1 + USUAL_RATIO, "k3s-images": 1 + 2 * USUAL_RATIO, "snap": 2}
"""The space for installing a file, in multiples of its size. Other files are copied once."""

# The kubelet's eviction-hard in K3s, and in MicroK8s 1.36. That of an existing cluster is unknown.
K3S_RESERVE = 0.05
RESERVE_MIB = 1024

_IMAGE_STORES = {
    k3s.SERVER.kubeconfig: "/var/lib/rancher/k3s/agent/containerd",
    microk8s.MICROK8S.kubeconfig: "/var/snap/microk8s/common/var/lib/containerd",
}


def image_store(desired: DesiredState) -> str:
    """Return the default directory of the site's containerd, or the fleet's own if the distribution is unknown."""
    return _IMAGE_STORES.get(desired.distro.kubeconfig, tools.HOME)


def shortages(desired: DesiredState, answers: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the finding and the fix for each file system that is too small for what the host still lacks."""
    home = answers.get(f"DiskOf(path={tools.HOME})")
    if home is None:
        return
    store = answers.get(f"DiskOf(path={image_store(desired)})") or home
    blobs = fact_value(answers, "Blobs") or {}
    needed_bytes: Counter[str] = Counter()
    for name, size_bytes in desired.blobs.items():
        if blobs.get(name) != size_bytes:
            needed_bytes[home["mount"]] += max(0, size_bytes - blobs.get(f"{name}.part", 0))
    installed_bytes = _file_bytes(desired, answers, blobs) + _image_bytes(desired, answers, blobs)
    is_store_known = desired.distro.kubeconfig in _IMAGE_STORES  # another distribution may use another disk
    if installed_bytes and is_store_known:
        reserve_mib = int(K3S_RESERVE * store["size_mib"]) if desired.site.distro == "k3s" else RESERVE_MIB
        needed_bytes[store["mount"]] += installed_bytes + reserve_mib * MIB
    for mount, disk in {home["mount"]: home, store["mount"]: store}.items():
        needed_mib = math.ceil(needed_bytes[mount] / MIB)
        if disk["free_mib"] < needed_mib:
            finding = f"{disk['free_mib']} MiB are free on {mount}, about {needed_mib} are needed to install the bundle"
            yield finding, f"free {needed_mib - disk['free_mib']} MiB, or enlarge that disk"


def _file_bytes(desired: DesiredState, answers: Mapping[str, Any], blobs: Mapping[str, int]) -> int:
    has_cluster = desired.site.distro == "existing" or preflight.is_installed(answers)
    new_files = [file for file in desired.files if not has_cluster or file.sha256 not in blobs]
    return sum(file.size_bytes * INSTALLED_RATIOS.get(file.kind, 1) for file in new_files)


def _image_bytes(desired: DesiredState, answers: Mapping[str, Any], blobs: Mapping[str, int]) -> int:
    imported = fact_value(answers, "Images") or {}
    repositories = {reference.rpartition(":")[0] for reference in imported}
    is_stopped = not imported and preflight.is_installed(answers)
    sizes: dict[str, int] = {}
    stored: set[str] = set()
    for image in desired.images:
        layers = {blob.sha256: blob.size_bytes for blob in image.blobs}
        sizes |= layers
        if image.digest in imported.values():
            stored |= layers.keys()
        elif is_stopped or image.reference.rpartition(":")[0] in repositories:
            stored |= layers.keys() & blobs.keys()  # an earlier rollout has imported what it uploaded
    return sum(sizes[name] + unpacked_bytes(desired.source(name), sizes[name]) for name in sizes.keys() - stored)


def unpacked_bytes(path: str, size_bytes: int) -> int:
    """Estimate a layer's unpacked size without unpacking it."""
    with contextlib.suppress(OSError), open(path, "rb") as layer:  # the upload reports a missing file
        head = layer.read(262)
        if head.endswith(b"ustar"):
            return size_bytes
        if head.startswith(b"\x1f\x8b"):
            # gzip ends with the size of its last member, modulo 2**32 (RFC 1952).
            layer.seek(-4, os.SEEK_END)
            remainder = int.from_bytes(layer.read(), "little")
            estimate = size_bytes + (remainder - size_bytes) % 2**32
            if estimate <= MAX_RATIO * size_bytes:
                return estimate
    return USUAL_RATIO * size_bytes
