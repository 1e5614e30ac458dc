"""The images that the installed MicroK8s deploys. A channel moves, so they can differ from any table."""

from __future__ import annotations

import re

from pyinfra.api.facts import FactBase

from edge.fleet.distros import microk8s

ADDONS = "/var/snap/microk8s/common/addons/core/addons"
"""The snap's hook ``configure`` clones the add-ons here (1.34 to 1.36)."""
MANIFESTS = {"dns": f"{ADDONS}/dns/coredns.yaml", "hostpath-storage": f"{ADDONS}/hostpath-storage/storage.yaml"}
REFERENCE = r"""^[\s-]*(?:image:|sandbox_image =|name: BUSYBOX_IMAGE\s+value:) *["']?(\w[\w.:/-]*:[\w.-]+)["']? *$"""


class SystemImages(FactBase[list[str]]):
    """Full references of the images of the network, the pods' sandbox and the default add-ons."""

    def command(self, addons: str) -> str:
        """Print the lines that name an image. ``addons`` are separated by spaces."""
        files = [microk8s.CONTAINERD, f"{microk8s.DATA}/args/cni-network/cni.yaml"]
        files += [MANIFESTS[name] for name in addons.split() if name in MANIFESTS]
        return f"grep -hi -A1 image {' '.join(files)} 2>/dev/null; true"

    @staticmethod
    def default() -> list[str]:
        """Return no images."""
        return []

    def process(self, output: list[str]) -> list[str]:
        """Name the images as containerd does."""
        return sorted({_qualify(name) for name in re.findall(REFERENCE, "\n".join(output), re.MULTILINE)})


def _qualify(name: str) -> str:
    if "/" not in name:
        return f"docker.io/library/{name}"
    has_registry = re.match(r"localhost/|[^/]*[.:]", name)
    return name if has_registry else f"docker.io/{name}"
