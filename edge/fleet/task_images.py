"""Select a site's task image from the bundle, and derive the GPU requirements from the image's OCI labels."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from edge.fleet import task_gpus
from edge.fleet.config.site_config import GpuConfig, Site
from edge.fleet.manifest import BLOBS, Image
from edge.fleet.skew import numbers
from fl.errors import ConfigError, InputError

CHART_DEFAULT = "localhost/fl-site-torch"
"""The chart's default for ``tasks.image.repository``. That image has no CUDA."""


@dataclasses.dataclass(frozen=True, slots=True)
class CudaRequirements:
    """What a CUDA image needs from a host."""

    cuda: str
    min_driver: str
    min_compute_capability: str


JETSON = CudaRequirements("12", "540", "")
"""Requirements of JetPack 6, whose image has no CUDA labels."""


def cuda_requirements(bundle: Path, images: Iterable[Image]) -> dict[str, CudaRequirements]:
    """Return the requirements of the CUDA images that the bundle assigns to Helm values, by reference.

    Raises:
        InputError: If an image's manifest or configuration cannot be read.
    """
    found = {}
    for image in images:
        if not image.value:
            continue
        labels = _labels(bundle, image)
        if cuda := labels.get("dev.fedfleet.cuda"):
            found[image.reference] = CudaRequirements(
                cuda, labels.get("dev.fedfleet.min-driver", ""), labels.get("dev.fedfleet.min-compute-capability", "")
            )
        elif labels.get("dev.fedfleet.torch") == "jetson" or "/fl-site-jetson:" in image.reference:
            found[image.reference] = JETSON
    return found


def select(site: Site, images: tuple[Image, ...], cuda: Mapping[str, CudaRequirements]) -> tuple[Image, ...]:
    """Return the images that a site receives. At a GPU site, a GPU image replaces the others for its Helm value.

    Raises:
        ConfigError: If ``gpu.cuda`` matches none of the bundle's CUDA images.
    """
    if not task_gpus.are_used(site):
        return images
    if site.gpu.vendor != "nvidia":
        images = tuple(image for image in images if image.reference not in cuda)
    candidates = [image for image in images if image.reference in cuda]
    if site.gpu.cuda is not None:
        available = ", ".join(cuda[image.reference].cuda for image in candidates) or "none"
        candidates = [image for image in candidates if numbers(cuda[image.reference].cuda)[:1] == (site.gpu.cuda,)]
        if not candidates:
            raise ConfigError(
                f"gpu.cuda of site {site.id} is {site.gpu.cuda}, but the bundle's CUDA versions are: {available}",
                hint="set gpu and cuda in bundle.yaml, or add such an image with value: tasks.image and only: gpu",
            )
    candidates.sort(key=lambda image: numbers(cuda[image.reference].cuda))
    # Later entries win, so the newest CUDA version is preferred to older ones and to images without labels.
    chosen = {image.value: image for image in (*(image for image in images if image.only == "gpu"), *candidates)}
    return tuple(image for image in images if not image.value or chosen.get(image.value, image) is image)


def with_requirements(gpu: GpuConfig, image: CudaRequirements | None) -> GpuConfig:
    """Return the GPU settings with their minimum versions raised to those of the task image."""
    if image is None:
        return gpu
    return dataclasses.replace(
        gpu,
        min_driver=max(gpu.min_driver, image.min_driver, key=numbers),
        min_compute_capability=max(gpu.min_compute_capability, image.min_compute_capability, key=numbers),
    )


def reference(values: Mapping[str, Any], version: str) -> str:
    """Return the image that runs tasks, given the chart's values, in the form that the chart renders."""
    if is_warm(values):
        image, default = values.get("image") or {}, "localhost/fl-site"
    else:
        image, default = (values.get("tasks") or {}).get("image") or {}, CHART_DEFAULT
    repository = image.get("repository") or default
    return f"{repository}@{image['digest']}" if image.get("digest") else f"{repository}:{image.get('tag') or version}"


def is_warm(values: Mapping[str, Any]) -> bool:
    """Return whether tasks run in the site's own pod."""
    return (values.get("runner") or {}).get("mode") == "warm"


def problem(site: Site, values: Mapping[str, Any], version: str, available: Iterable[str]) -> str:
    """Return why a site has no suitable task image, or an empty string.

    Args:
        site: The site.
        values: Its chart values.
        version: The release's version, which is the chart's default tag.
        available: References of the images in the bundle and on the host.
    """
    image = reference(values, version)
    if not is_warm(values) and "image" not in (values.get("tasks") or {}) and image not in available:
        return (
            f"site {site.id} has no image for its task pods: add fl-site-torch to bundle.yaml with "
            "value: tasks.image, or set values.tasks.image"
        )
    if task_gpus.are_used(site) and image.rpartition("/")[2].startswith(("fl-site-torch:", "fl-site-torch@")):
        return (
            f"site {site.id} has GPUs, but its task image fl-site-torch supports only CPUs: add a GPU image such as "
            "fl-site-cuda to bundle.yaml with gpu: true (or value: tasks.image and only: gpu), or set gpu.count to 0"
        )
    return ""


def _labels(bundle: Path, image: Image) -> Mapping[str, str]:
    """Read the labels from the image's configuration. For a multi-platform image, use the first bundled platform."""
    bundled = {f"sha256:{blob.sha256}" for blob in image.blobs}

    def read(digest: str) -> Any:
        return json.loads((bundle / BLOBS / digest.removeprefix("sha256:")).read_bytes())

    try:
        document = read(image.digest)
        while "manifests" in document:
            document = read(next(entry["digest"] for entry in document["manifests"] if entry["digest"] in bundled))
        return (read(document["config"]["digest"]).get("config") or {}).get("Labels") or {}
    except (OSError, ValueError, KeyError, StopIteration) as err:
        raise InputError(
            f"cannot read the configuration of {image.reference} in {bundle}: {err}", hint="fl fleet bundle build"
        ) from err
