"""Pulls one architecture of an image through the OCI distribution API.

No container engine is used, so that layers resume, are cached and come from the mirror like any other file.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from pathlib import Path
from typing import Final

from edge.fleet.downloads.cache import Remote
from edge.fleet.downloads.catalogue import Catalogue

OCI_MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
MEDIA_TYPES: Final = (
    OCI_MANIFEST,
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
HEADERS: Final = {"Accept": ", ".join(MEDIA_TYPES)}


@dataclasses.dataclass(frozen=True, slots=True)
class PulledImage:
    """An image in the cache. The first blob is its manifest."""

    media_type: str
    blobs: tuple[Path, ...]


def pull(catalogue: Catalogue, reference: str, architecture: str) -> PulledImage:
    """Pin the manifest of ``HOST/NAME:TAG``, and add its blobs to the catalogue."""
    repository, _, tag = reference.rpartition(":")
    host, _, name = repository.partition("/")
    if host == "docker.io":
        host = "registry-1.docker.io"
    api = f"https://{host}/v2/{name}"
    tag_url = f"{api}/manifests/{tag}"

    def look_up() -> Remote:
        digest = _manifest_digest(catalogue.checksums(tag_url, HEADERS), architecture)
        return Remote(name=reference, url=f"{api}/manifests/{digest}", digest=digest)

    def blob(title: str, digest: str) -> Remote:
        return Remote(name=f"{title} of {reference}", url=f"{api}/blobs/{digest}", digest=digest)

    with catalogue.parsing(tag_url, f"an image for linux/{architecture}"):
        pinned = catalogue.pin(f"image {reference} {architecture}", look_up)
        manifest = json.loads(catalogue.read(pinned, HEADERS))
        config = blob("the configuration", manifest["config"]["digest"])
        catalogue.read(config)
        blobs = [catalogue.cache.path(pinned), catalogue.cache.path(config)]
        for number, layer in enumerate(manifest["layers"], 1):
            blobs.append(catalogue.add(blob(f"layer {number}", layer["digest"])))
    return PulledImage(manifest.get("mediaType", OCI_MANIFEST), tuple(dict.fromkeys(blobs)))


def _manifest_digest(content: bytes, architecture: str) -> str:
    document = json.loads(content)
    if "layers" in document:
        return f"sha256:{hashlib.sha256(content).hexdigest()}"
    for entry in document["manifests"]:
        platform = entry.get("platform", {})
        if platform.get("os") == "linux" and platform.get("architecture") == architecture:
            return str(entry["digest"])
    raise KeyError(architecture)
