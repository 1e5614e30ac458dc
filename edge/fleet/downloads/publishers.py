"""The pinned versions, and where K3s, Helm and NVIDIA publish their files and checksums.

Each function names the publisher's file from which its address and checksum format were taken.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final
from urllib.parse import quote

from edge.fleet.distros import microk8s
from edge.fleet.downloads.cache import Remote
from edge.fleet.downloads.catalogue import Catalogue
from edge.fleet.gpu import nvidia
from fl.config.yaml import parse_generated
from fl.errors import InputError

K3S_VERSION: Final = "v1.34.1+k3s1"
"""For a bundle file without ``k3s``. It must not change; see ``edge.fleet.cluster_versions``."""
HELM_VERSION: Final = "v4.1.4"
TOOLKIT_VERSION: Final = "1.20.2-1"
PLUGIN_VERSION: Final = "0.20.0"

PLUGIN_IMAGE: Final = f"nvcr.io/nvidia/{nvidia.PLUGIN_IMAGE}:v{PLUGIN_VERSION}"


def k3s_binary(catalogue: Catalogue, version: str, architecture: str) -> Remote:
    """The K3s binary (k3s-io/k3s, ``.github/workflows/release.yml``)."""
    name = "k3s" if architecture == "amd64" else f"k3s-{architecture}"
    return _k3s_asset(catalogue, version, name, f"sha256sum-{architecture}.txt")


def k3s_images(catalogue: Catalogue, version: str, architecture: str) -> Remote:
    """The system images of K3s (k3s-io/docs, the page "Air-Gap Install")."""
    stem = f"k3s-airgap-images-{architecture}"
    try:
        return _k3s_asset(catalogue, version, f"{stem}.tar.zst", f"sha256sum-{architecture}.txt")
    except InputError:
        # Before k3s-io/k3s#13340, a separate job published the images, with a checksum file of their own.
        return _k3s_asset(catalogue, version, f"{stem}.tar.zst", f"{stem}.sha256sum")


def k3s_installer(catalogue: Catalogue, version: str) -> Remote:
    """The installer at the release's tag, because get.k3s.io follows the main branch (k3s-io/k3s#8447)."""
    directory = f"https://raw.githubusercontent.com/k3s-io/k3s/{quote(version)}"
    return _file(catalogue, directory, "install.sh", "install.sh.sha256sum", _from_sha256sum)


def helm(catalogue: Catalogue, version: str, architecture: str) -> Remote:
    """Helm's archive, whose checksum file has only the digest (helm/helm, ``scripts/get-helm-4``)."""
    name = f"helm-{version}-linux-{architecture}.tar.gz"
    return _file(catalogue, "https://get.helm.sh", name, f"{name}.sha256", lambda text, _: text.split()[0])


def toolkit(catalogue: Catalogue, architecture: str) -> list[Remote]:
    """The container toolkit (NVIDIA/libnvidia-container, ``nvidia-container-toolkit.list`` in ``stable/deb``)."""
    directory = f"https://nvidia.github.io/libnvidia-container/stable/deb/{architecture}"
    names = [f"{package}_{TOOLKIT_VERSION}_{architecture}.deb" for package in nvidia.TOOLKIT_PACKAGES]
    return [_file(catalogue, directory, name, "Packages", _from_apt_index) for name in names]


def plugin_chart(catalogue: Catalogue) -> Remote:
    """The device plugin's chart (NVIDIA/k8s-device-plugin, ``stable/index.yaml``)."""
    directory = "https://nvidia.github.io/k8s-device-plugin/stable"
    return _file(catalogue, directory, f"{nvidia.PLUGIN}-{PLUGIN_VERSION}.tgz", "index.yaml", _from_chart_index)


def microk8s_images(channel: str) -> list[str]:
    """The references of the system images in ``microk8s.IMAGE_TAGS``."""
    names = microk8s.system_images(channel)
    return [f"registry.k8s.io/{name}" if name.startswith("pause:") else f"docker.io/{name}" for name in names]


def _k3s_asset(catalogue: Catalogue, version: str, name: str, index: str) -> Remote:
    directory = f"https://github.com/k3s-io/k3s/releases/download/{quote(version)}"
    return _file(catalogue, directory, name, index, _from_sha256sum)


def _file(catalogue: Catalogue, directory: str, name: str, index: str, find: Callable[[str, str], str]) -> Remote:
    """Pin a file whose SHA-256 is in the file ``index`` of the same directory."""
    url = f"{directory}/{name}"
    index_url = f"{directory}/{index}"

    def look_up() -> Remote:
        with catalogue.parsing(index_url, f"the checksum of {name}"):
            sha256 = find(catalogue.checksums(index_url).decode(), name)
            if not re.fullmatch(r"[0-9a-f]{64}", sha256):
                raise ValueError("not a SHA-256")
        return Remote(name=name, url=url, digest=f"sha256:{sha256}")

    return catalogue.pin(url, look_up)


def _from_sha256sum(text: str, name: str) -> str:
    lines = re.findall(r"^(\w+) +\*?(?:\S*/)?(\S+)", text, re.MULTILINE)
    digests: dict[str, str] = {file: digest for digest, file in lines}
    return digests[name]


def _from_apt_index(text: str, name: str) -> str:
    for paragraph in text.split("\n\n"):
        fields: dict[str, str] = dict(re.findall(r"^(\S+): (.*)", paragraph, re.MULTILINE))
        if fields.get("Filename", "").removeprefix("./") == name:
            return fields["SHA256"]
    raise KeyError(name)


def _from_chart_index(text: str, name: str) -> str:
    for chart in parse_generated(text)["entries"][nvidia.PLUGIN]:
        if chart["urls"][0].rpartition("/")[2] == name:
            return str(chart["digest"])
    raise KeyError(name)
