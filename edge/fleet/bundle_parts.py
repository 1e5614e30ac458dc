"""Decides what goes into a bundle: the specification's entries and, with ``distro``, whatever else its sites need."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import shutil
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path

import fl
from edge.fleet import cluster_versions, images
from edge.fleet.bundle_file import (
    CUDA_IMAGES,
    BundleSource,
    Download,
    HelmSource,
    ImageSource,
    K3sSource,
    listed,
    read,
)
from edge.fleet.distros import microk8s
from edge.fleet.downloads import publishers, registry, snaps
from edge.fleet.downloads.cache import Remote
from edge.fleet.downloads.catalogue import Catalogue
from edge.fleet.downloads.client import Client
from edge.fleet.manifest import Kind, Only
from fl.config import charts
from fl.errors import ConfigError

MAX_PROGRAM_BYTES = 1 << 30


@dataclasses.dataclass(frozen=True, slots=True)
class FilePart:
    """A file for the bundle, or the archive that has it as ``member``."""

    kind: Kind
    name: str
    version: str
    path: Path
    member: str = ""

    def unpacked(self, scratch: Path) -> FilePart:
        """Return the part as a plain file. No name from the archive is used as a path, and no link is followed."""
        if not self.member:
            return self
        target = scratch / self.kind
        try:
            with tarfile.open(self.path) as archive, target.open("wb") as copy:
                member = archive.getmember(self.member)
                if not member.isfile() or member.size > MAX_PROGRAM_BYTES:
                    raise KeyError(self.member)
                content = archive.extractfile(member)
                assert content is not None
                shutil.copyfileobj(content, copy)
        except (tarfile.TarError, zlib.error, EOFError, KeyError) as err:
            message = f"{self.name} is not an archive with the program {self.member}"
            raise ConfigError(message, hint="check its address, and architecture in the bundle file") from err
        return FilePart(self.kind, target.name, self.version, target)


class Parts:
    """A bundle's files and images, except the images to build. Their paths exist after ``catalogue.download``."""

    def __init__(
        self, spec: BundleSource, source: Path, architecture: str, catalogue: Catalogue, scratch: Path
    ) -> None:
        self._spec = spec
        self._directory = source.resolve().parent
        self._architecture = architecture
        self._catalogue = catalogue
        self._scratch = scratch
        self.version = spec.version or fl.__version__
        chart = self._part("chart", spec.chart or charts.package("fl-site", scratch), self.version)
        self.files = [chart, *self._helm(), *self._k3s(), *self._snaps(), *self._gpu(), *self._wheels()]
        self.images = [(image, self._content(image)) for image in (*_pinned_images(spec), *spec.images)]

    def _helm(self) -> Iterator[FilePart]:
        if not (self._spec.helm or self._spec.distro):
            return
        helm = self._spec.helm or HelmSource(version=publishers.HELM_VERSION)
        binary = helm.binary or publishers.helm(self._catalogue, helm.version, self._architecture)
        part = self._part("helm", binary, helm.version)
        if not isinstance(binary, Path) and binary.name.endswith((".tar.gz", ".tgz")):
            part = dataclasses.replace(part, member=f"linux-{self._architecture}/helm")
        yield part

    def _k3s(self) -> Iterator[FilePart]:
        if not (self._spec.k3s or "k3s" in listed(self._spec.distro)):
            return
        k3s = self._spec.k3s or K3sSource(version=publishers.K3S_VERSION)
        binary = k3s.binary or publishers.k3s_binary(self._catalogue, k3s.version, self._architecture)
        yield self._part("k3s", binary, k3s.version)
        installer = k3s.install or publishers.k3s_installer(self._catalogue, k3s.version)
        yield self._part("k3s-install", installer, k3s.version)
        if k3s.images or self._spec.distro:
            images = k3s.images or publishers.k3s_images(self._catalogue, k3s.version, self._architecture)
            yield self._part("k3s-images", images, k3s.version)

    def _snaps(self) -> Iterator[FilePart]:
        for snap in self._spec.snaps:
            yield from self._snap(snap.file, snap.assertion)
        if self._spec.snaps or "microk8s" not in listed(self._spec.distro):
            return
        channels = dict.fromkeys(microk8s.prerequisite_snaps(self._spec.channel), "latest/stable")
        channels[microk8s.SNAP] = self._spec.channel
        for name, channel in channels.items():
            file = snaps.find(self._catalogue, name, channel, self._architecture)
            assertion = self._scratch / f"{name}.assert"
            assertion.write_bytes(snaps.assertions(self._catalogue, file))
            yield from self._snap(file, assertion, channel if name == microk8s.SNAP else "")

    def _snap(
        self, file: Path | Download | Remote, assertion: Path | Download, channel: str = ""
    ) -> Iterator[FilePart]:
        # The assertion's version has the channel, because the snap's own version is its revision.
        part = self._part("snap-assertion", assertion, channel)
        yield part
        content = (
            self._catalogue.read(_remote(assertion)) if isinstance(assertion, Download) else part.path.read_bytes()
        )
        revision = re.search(rb"^snap-revision: (\d+)$", content, re.MULTILINE)
        snap = self._part("snap", file, revision[1].decode() if revision else "")
        name = re.search(rb"^snap-name: ([a-z0-9-]+)$", content, re.MULTILINE)
        if isinstance(file, Download) and name:
            # Rollouts identify a snap by its file name, but the store's addresses have its ID instead.
            snap = dataclasses.replace(snap, name=f"{name[1].decode()}_{snap.version}.snap")
        yield snap

    def _gpu(self) -> Iterator[FilePart]:
        if self._spec.gpu_chart:
            yield self._part("gpu-chart", self._spec.gpu_chart)
        elif self._spec.gpu:
            yield self._part("gpu-chart", publishers.plugin_chart(self._catalogue), publishers.PLUGIN_VERSION)
        for package in self._spec.gpu_packages:
            yield self._part("gpu-package", package)
        if self._spec.gpu and not self._spec.gpu_packages:
            for pinned in publishers.toolkit(self._catalogue, self._architecture):
                yield self._part("gpu-package", pinned, publishers.TOOLKIT_VERSION)

    def _wheels(self) -> Iterator[FilePart]:
        if self._spec.wheels:
            for wheel in sorted((self._directory / self._spec.wheels).glob("*.whl")):
                yield self._part("wheel", wheel, _wheel_version(wheel))

    def _content(self, image: ImageSource) -> Path | registry.PulledImage:
        if image.archive is None:
            return registry.pull(self._catalogue, image.reference, self._architecture)
        return self._path(image.archive, f"the archive of {image.reference}")

    def _part(self, kind: Kind, file: Path | Download | Remote, version: str = "") -> FilePart:
        return FilePart(kind, file.name, version, self._path(file, f"the bundle's {kind}"))

    def _path(self, file: Path | Download | Remote, role: str) -> Path:
        if isinstance(file, Download):
            return self._catalogue.add(_remote(file))
        if isinstance(file, Remote):
            return self._catalogue.add(file)
        path = self._directory / file
        if not path.is_file():
            raise ConfigError(f"no such file: {path}, {role}")
        return path


@contextlib.contextmanager
def open_catalogue(source: Path, mirror: str | None, ca: Path | None) -> Iterator[Catalogue]:
    """Yield an empty catalogue with the lock file of a bundle file."""
    with contextlib.closing(Client(mirror or os.environ.get("FEDFLEET_MIRROR"), ca)) as client:
        yield Catalogue(client, source.with_suffix(".lock"))


def add_all(catalogue: Catalogue, source: Path) -> None:
    """Add the downloads of all of a bundle file's architectures to a catalogue."""
    spec = read(source)
    warn_of_versions(spec)
    with tempfile.TemporaryDirectory() as scratch:
        for architecture in listed(spec.architecture):
            Parts(spec, source, architecture, catalogue, Path(scratch))


def warn_of_versions(spec: BundleSource) -> None:
    """Warn if the bundle gets a Kubernetes version that is no longer supported."""
    versions = []
    if spec.k3s or "k3s" in listed(spec.distro):
        versions.append(("k3s", spec.k3s.version if spec.k3s else publishers.K3S_VERSION))
    if "microk8s" in listed(spec.distro):
        versions.append(("microk8s", spec.channel))
    cluster_versions.warn_of_unsupported(versions)


def check_engine(spec: BundleSource, architecture: str, engine: str | None, base: str | None) -> None:
    """Check quickly that ``build_images`` can work."""
    if names := list(_own_images(spec)):
        images.check(names, architecture=architecture, engine=engine, base=base)


def build_images(
    spec: BundleSource, architecture: str, engine: str | None, base: str | None
) -> Iterator[tuple[ImageSource, Path]]:
    """Build those of fedfleet's images that the bundle needs, and yield each with its archive."""
    for name, (value, only) in _own_images(spec).items():
        reference, archive = images.build(name, architecture=architecture, engine=engine, base=base)
        yield ImageSource(reference=reference, archive=archive, value=value, only=only), archive


def _own_images(spec: BundleSource) -> dict[str, tuple[str, Only]]:
    """Return the ``value`` and ``only`` of each image to build. An entry with the same two replaces it."""
    if not spec.distro:
        return {}
    roles: dict[str, tuple[str, Only]] = {"site": ("image", ""), "site-torch": ("tasks.image", "")}
    if spec.gpu:
        for version in listed(spec.cuda):
            roles[CUDA_IMAGES[version]] = ("tasks.image", "gpu")
    if spec.serving:
        roles["serving"] = ("serving.image", "")
    replaced = {(image.value, image.only) for image in spec.images}
    return {name: role for name, role in roles.items() if role not in replaced}


def _pinned_images(spec: BundleSource) -> list[ImageSource]:
    """Return the third-party images. An entry with the same reference replaces one."""
    images = []
    if "microk8s" in listed(spec.distro):
        images += [ImageSource(reference=name, only="microk8s") for name in publishers.microk8s_images(spec.channel)]
    if spec.gpu and not spec.gpu_chart:  # another chart uses another tag
        images.append(ImageSource(reference=publishers.PLUGIN_IMAGE, only="gpu"))
    replaced = {image.reference for image in spec.images}
    return [image for image in images if image.reference not in replaced]


def _remote(download: Download) -> Remote:
    return Remote(name=download.name, url=download.url, digest=f"sha256:{download.sha256.lower()}")


def _wheel_version(wheel: Path) -> str:
    """Read the version from the wheel's metadata, because the file name can be wrong."""
    with zipfile.ZipFile(wheel) as archive:
        name = next(entry for entry in archive.namelist() if entry.endswith(".dist-info/METADATA"))
        for line in archive.read(name).decode().splitlines():
            if line.startswith("Version: "):
                return line.removeprefix("Version: ").strip()
    return ""
