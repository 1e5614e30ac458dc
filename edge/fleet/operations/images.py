"""The operation that assembles a bundle's image from blobs on the host, imports it into containerd and pins it."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence

from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.facts import pins
from edge.fleet.facts.release import Images
from edge.fleet.operations.command import Commands, command, read_fact

PINNED = pins.PINNED
"""Label that exempts an image from kubelet garbage collection. An air-gapped host could not pull it again."""


@operation()
def imported(ctr: str, reference: str, digest: str, media_type: str, size_bytes: int, blobs: Sequence[str]) -> Commands:
    """Import an image into containerd from blobs on the host, after verifying their digests.

    Args:
        ctr: containerd's command line (``edge.fleet.distros``).
        reference: Full name, ``registry.example.org/fl-site:0.6.0``.
        digest: ``sha256:…`` of its manifest or index.
        media_type: Media type of the manifest or index.
        size_bytes: Size of the manifest or index.
        blobs: Digests of all its blobs without ``sha256:``, the manifest included.
    """
    # The chart refers to images by digest. If only the tag were imported, the kubelet would pull from a registry.
    names = (reference, f"{reference.rpartition(':')[0]}@{digest}")
    pin = [f"{ctr} images label {shlex.quote(name)} {PINNED}" for name in names]
    existing = read_fact(Images, ctr=ctr)
    if all(existing.get(name) == digest for name in names):
        if read_fact(pins.PinnedImages, ctr=ctr).keys() >= set(names):
            host.noop(f"{reference} is there")
        else:  # imported by hand, or by an interrupted rollout
            yield command(" && ".join(pin), timeout_s=60)
        return
    entry = {"mediaType": media_type, "digest": digest, "size": size_bytes}
    entries = [
        {**entry, "annotations": {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name}}
        for name in names
    ]
    index = json.dumps({"schemaVersion": 2, "manifests": entries}, sort_keys=True)
    lines = [
        "set -e",
        f"d=$(mktemp -d {tools.HOME}/import.XXXXXX)",
        "trap 'rm -rf \"$d\"' EXIT",
        'mkdir -p "$d/blobs/sha256"',
        f'for b in {" ".join(blobs)}; do echo "$b  {tools.BLOBS}/$b"; done | sha256sum -c --quiet -',
        f'for b in {" ".join(blobs)}; do ln "{tools.BLOBS}/$b" "$d/blobs/sha256/$b"; done',
        'printf %s \'{"imageLayoutVersion":"1.0.0"}\' > "$d/oci-layout"',
        'cat > "$d/index.json"',
        # On a newly installed cluster, containerd may still be starting.
        f"for i in $(seq 60); do {ctr} version >/dev/null 2>&1 && break; sleep 1; done",
        f'tar -C "$d" -cf - . | {ctr} images import -',
        *pin,
    ]
    yield command("\n".join(lines), timeout_s=900, stdin=f"{index}\n")
