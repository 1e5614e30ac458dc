"""Read the CPU architectures of a bundle's programs and images, and compare them with a host's."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from edge.fleet.manifest import BLOBS, File, Manifest

_BY_UNAME = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm"}
_BY_ELF_MACHINE = {62: "amd64", 183: "arm64", 40: "arm"}


def read(bundle: Path, manifest: Manifest) -> dict[str, tuple[str, ...]]:
    """Return the OCI architectures of the files and images that reveal them, by file name or reference."""
    architectures: dict[str, tuple[str, ...]] = {}
    for file in manifest.files:
        if architecture := _of_file(bundle, file):
            architectures[file.name] = (architecture,)
    for image in manifest.images:
        if platforms := set(_of_image(bundle, image.digest)) - {"unknown"}:  # attestations have that architecture
            architectures[image.reference] = tuple(sorted(platforms))
    return architectures


def mismatch(architectures: Mapping[str, Sequence[str]], machine: str) -> tuple[str, str] | None:
    """Return the finding and the fix if a file or image cannot run on a host whose ``uname -m`` is ``machine``."""
    required = _BY_UNAME.get(machine, machine)
    for name, available in architectures.items():
        if required not in available:
            finding = f"the host is {required}, but the bundle's {name} is for {' and '.join(available)}"
            return finding, f"build a bundle for {required}, and list such hosts in a fleet file of their own"
    return None


def _of_file(bundle: Path, file: File) -> str:
    if file.kind in ("k3s-images", "gpu-package"):
        in_name = re.search(r"[-_](amd64|arm64|arm)\.(tar|deb)", file.name)
        return in_name[1] if in_name else ""
    if file.kind in ("k3s", "helm"):
        # The upload reports a missing blob.
        with contextlib.suppress(OSError), (bundle / BLOBS / file.sha256).open("rb") as program:
            header = program.read(20)
            if header.startswith(b"\x7fELF"):
                return _BY_ELF_MACHINE.get(int.from_bytes(header[18:], "little"), "")
    return ""


def _of_image(bundle: Path, digest: str) -> Iterator[str]:
    """Follow an index or a manifest to the configurations that the bundle has."""
    try:
        document = json.loads((bundle / BLOBS / digest.removeprefix("sha256:")).read_bytes())
    except (OSError, ValueError):
        return
    if "architecture" in document:
        yield document["architecture"] or "unknown"
    elif "layers" in document:
        yield from _of_image(bundle, document["config"]["digest"])
    for entry in document.get("manifests", ()):
        yield from _of_image(bundle, entry["digest"])
