"""The bundle specification, ``bundle.yaml``, as dataclasses."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, NewType, TypeVar

import fl
from edge.fleet.distros import microk8s
from edge.fleet.downloads.client import parse
from edge.fleet.manifest import Only
from fl.config import dotted, load, located
from fl.config.yaml import read_yaml
from fl.errors import ConfigError

T = TypeVar("T")

Distro = Literal["k3s", "microk8s", "existing"]
Architecture = Literal["amd64", "arm64"]

CUDA_IMAGES = {12: "site-cuda12", 13: "site-cuda"}

_FILE_KEYS = r"chart|gpu_chart|gpu_packages\[\d+\]|k3s\.images|.+\.(archive|binary|install|file|assertion)"
# Docker Hub and containerd know an official image only under docker.io/library/.
_PULLABLE = r"(?!docker\.io/[^/]+$)[\w-]+[.:][\w.:-]+(/[a-z0-9][a-z0-9._-]*)+:[\w.-]+"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """A file to download, in place of a path."""

    url: str = dataclasses.field(repr=False)
    """HTTP or HTTPS address that ends with the file's name."""

    sha256: str
    """The file's SHA-256, as 64 hexadecimal digits."""

    def __post_init__(self) -> None:
        if parse(self.url, "url").userinfo:
            raise ConfigError("url contains a login", hint="put it in ~/.netrc", code="invalid_value", key="url")
        if self.name in ("", ".", "..") or not self.name.isprintable():
            raise ConfigError("url does not end with a file name", code="invalid_value", key="url")
        if not re.fullmatch(r"[0-9a-fA-F]{64}", self.sha256):
            message = f"sha256 is {self.sha256!r}, must be 64 hexadecimal digits"
            raise ConfigError(message, code="invalid_value", key="sha256")

    @property
    def name(self) -> str:
        """The file's name."""
        return parse(self.url, "url").path.rpartition("/")[2]


Url = NewType("Url", Download)
"""A download as the value of a key. Tools that list a file's keys would take the dataclass itself for a section."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ImageSource:
    """One entry of ``images``."""

    reference: str
    """Full image name, with registry and tag, as the chart refers to it."""

    archive: Path | Url | None = None
    """OCI archive: ``skopeo copy … oci-archive:FILE``, ``podman save --format oci-archive``, ``docker buildx build -o
    type=oci``. Unset: the image is pulled from its registry."""

    value: str = ""
    """Dotted Helm value that receives the repository, tag and digest. Empty: the chart already names the image. An
    image for ``serving.image`` is sent only to sites with ``serving.enabled``."""

    only: Only = ""
    """Send the image only to sites with this distribution, or with a GPU. Empty: all sites."""

    def __post_init__(self) -> None:
        name, _, tag = self.reference.rpartition(":")
        if not name or "/" in tag or tag == "latest" or "@" in self.reference:
            raise ConfigError(
                f"images.reference is {self.reference!r}, must have a tag other than latest",
                hint="registry.example.org/fl-site:0.6.0",
            )
        if self.archive is None and not re.fullmatch(_PULLABLE, self.reference):
            raise ConfigError(
                f"the image {self.reference} has no archive, and no registry and full path to pull it from",
                hint="set archive, or write the full name, such as docker.io/library/busybox:1.28.4",
            )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class K3sSource:
    """The ``k3s`` key."""

    version: str
    """Version as printed by ``k3s --version``, such as ``v1.34.1+k3s1``."""

    binary: Path | Url | None = None
    """The K3s binary of that version. Required without ``distro``."""

    install: Path | Url | None = None
    """K3s' ``install.sh``. Required without ``distro``."""

    images: Path | Url | None = None
    """``k3s-airgap-images-<arch>.tar.zst`` of that release. Unset without ``distro``: hosts pull the K3s images."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SnapSource:
    """One entry of ``snaps``, from ``snap download``."""

    file: Path | Url
    """The snap file. List ``snapd`` and ``core22`` before ``microk8s``."""

    assertion: Path | Url
    """Its ``.assert`` file."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class HelmSource:
    """The ``helm`` key."""

    version: str
    """Version as printed by ``helm version``, such as ``v4.1.4``."""

    binary: Path | Url | None = None
    """The Helm binary. A download may also be a release's ``.tar.gz``. Required without ``distro``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BundleSource:
    """The bundle specification, ``bundle.yaml``."""

    distro: Distro | tuple[Distro, ...] = ()
    """The sites' distributions. If set, everything that they need and that no other key names is downloaded or
    built."""

    architecture: Architecture | tuple[Architecture, ...] = "amd64"
    """The hosts' CPU architecture. Several give one bundle each, in ``OUT-amd64`` and ``OUT-arm64``."""

    gpu: bool = False
    """Add NVIDIA's container toolkit and device plugin, and a CUDA image for task pods."""

    cuda: int | tuple[int, ...] = 13
    """CUDA versions of the task images that ``gpu`` adds: 12, 13 or both."""

    serving: bool = False
    """Add the model server's image."""

    channel: str = "1.34/stable"
    """Snap channel of MicroK8s; use the same as ``kubernetes.channel`` in the fleet file."""

    version: str = ""
    """Release version of the bundle. Required without ``distro``; otherwise it defaults to fedfleet's."""

    chart: Path | Url | None = None
    """The ``fl-site`` chart, packaged with ``helm package``. Required without ``distro``."""

    images: tuple[ImageSource, ...] = ()
    """Container images."""

    helm: HelmSource | None = None
    """Helm to install on the hosts. Unset without ``distro``: each host must already have Helm 4."""

    k3s: K3sSource | None = None
    """K3s files, for sites with ``distro: k3s``."""

    snaps: tuple[SnapSource, ...] = ()
    """Snaps for MicroK8s sites, with ``microk8s`` last. Empty without ``distro``: hosts use the snap store."""

    gpu_chart: Path | Url | None = None
    """The chart of the NVIDIA device plugin, packaged with ``helm package``."""

    gpu_packages: tuple[Path | Url, ...] = ()
    """Debian packages of the NVIDIA container toolkit and its dependencies."""

    wheels: Path | None = None
    """Directory of Python wheels to include, for a package mirror at the site."""

    def __post_init__(self) -> None:
        if not listed(self.architecture):
            raise ConfigError("architecture is empty", hint="amd64 or arm64", code="invalid_value", key="architecture")
        if not listed(self.cuda) or not set(listed(self.cuda)) <= CUDA_IMAGES.keys():
            raise ConfigError(f"cuda is {self.cuda}, must be 12, 13 or both", code="invalid_value", key="cuda")
        if self.distro:
            _check_pinned(self)
        else:
            _check_explicit(self)


def listed(value: T | tuple[T, ...]) -> tuple[T, ...]:
    """Return the distinct values of a key that takes one or a list."""
    return tuple(dict.fromkeys(value)) if isinstance(value, tuple) else (value,)


def read(path: Path) -> BundleSource:
    """Read a bundle file. Its paths stay relative."""
    return load(BundleSource, _with_downloads(read_yaml(path), ""))


def _with_downloads(value: Any, key: str) -> Any:
    """Load the downloads first, because ``load`` would report a faulty one by printing it, with any secret."""
    if re.fullmatch(_FILE_KEYS, key):
        if isinstance(value, Mapping):
            with located(key):
                return load(Download, value)
        if isinstance(value, str) and value.startswith(("http://", "https://")):
            hint = "write {url: ADDRESS, sha256: DIGEST}"
            raise ConfigError(f"{key} is an address without a checksum", hint=hint, code="wrong_type", key=key)
    if isinstance(value, Mapping):
        return {name: _with_downloads(item, dotted(key, name)) for name, item in value.items()}
    if isinstance(value, list):
        return [_with_downloads(item, f"{key}[{number}]") for number, item in enumerate(value)]
    return value


def _check_explicit(spec: BundleSource) -> None:
    required: dict[str, object] = {"version": spec.version, "chart": spec.chart}
    if spec.helm:
        required["helm.binary"] = spec.helm.binary
    if spec.k3s:
        required |= {"k3s.binary": spec.k3s.binary, "k3s.install": spec.k3s.install}
    if spec.gpu or spec.serving:
        required["distro"] = spec.distro
    for key, value in required.items():
        if not value:
            hint = "with distro: k3s, microk8s or existing, what is not named is downloaded or built"
            raise ConfigError(f"{key} is missing", hint=hint, code="missing_key", key=key)


def _check_pinned(spec: BundleSource) -> None:
    if spec.chart is None and spec.version not in ("", fl.__version__):
        message = f"version is {spec.version}, but this fl builds release {fl.__version__}"
        hint = "remove version, or name the chart and images of that release"
        raise ConfigError(message, hint=hint, code="invalid_value", key="version")
    if not spec.gpu and listed(spec.cuda) != (13,):
        raise ConfigError("cuda has no effect without gpu", hint="set gpu: true", code="invalid_value", key="cuda")
    if spec.channel.partition("/")[0] not in microk8s.IMAGE_TAGS or "/" not in spec.channel:
        hint = f"the system images are known for {', '.join(f'{track}/stable' for track in microk8s.IMAGE_TAGS)}"
        raise ConfigError(f"channel {spec.channel} is not supported", hint=hint, code="invalid_value", key="channel")
    if spec.k3s and not re.fullmatch(r"v[\w.-]+\+k3s\d+", spec.k3s.version):
        message = f"k3s.version is {spec.k3s.version!r}, must be like v1.34.1+k3s1"
        raise ConfigError(message, code="invalid_value", key="k3s.version")
    if spec.helm and not re.fullmatch(r"v4\.[\w.-]+", spec.helm.version):
        message = f"helm.version is {spec.helm.version!r}, must be a Helm 4 such as v4.1.4"
        raise ConfigError(message, code="invalid_value", key="helm.version")
