"""Build and verify bundles: directories with everything an air-gapped site needs. Used by ``fl fleet bundle``.

Files are content-addressed, so releases share identical files and a host is never sent a file it already has. An
``ssh-keygen`` signature covers the manifest, and the manifest's digests cover everything else.
"""

from __future__ import annotations

import dataclasses
import json
import re
import shutil
import subprocess
import tarfile
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from edge.fleet.manifest import (
    BLOBS,
    MANIFEST,
    SBOM,
    SIGNATURE,
    Blob,
    File,
    Image,
    Kind,
    Manifest,
    Only,
    digest_of,
    dump_manifest,
    read_manifest,
)
from fl.config import load
from fl.config.yaml import read_yaml
from fl.errors import ConfigError, InputError, ProcessError, StorageError
from fl.system.files import sync_directory, write_atomic

SIGNER, NAMESPACE = "fleet", "fedfleet-bundle"
SIGN_TIMEOUT_S = 120


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ImageSource:
    """One entry of ``images``."""

    reference: str
    """Full image name, with registry and tag, as the chart refers to it."""

    archive: Path
    """OCI archive: ``skopeo copy … oci-archive:FILE``, ``podman save --format oci-archive``, ``docker buildx build -o
    type=oci``."""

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
                hint="registry.example.org/fl-site:0.3.0",
            )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class K3sSource:
    """The ``k3s`` key."""

    version: str
    """Version as printed by ``k3s --version``, such as ``v1.34.1+k3s1``."""

    binary: Path
    """The K3s binary of that version."""

    install: Path
    """K3s' ``install.sh``."""

    images: Path | None = None
    """``k3s-airgap-images-<arch>.tar.zst`` of that release; unset: hosts pull the K3s images."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SnapSource:
    """One entry of ``snaps``, from ``snap download``."""

    file: Path
    """The snap file. List ``snapd`` and ``core22`` before ``microk8s``."""

    assertion: Path
    """Its ``.assert`` file."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class HelmSource:
    """The ``helm`` key."""

    version: str
    """Version as printed by ``helm version``, such as ``v4.1.4``."""

    binary: Path
    """The Helm binary."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BundleSource:
    """The bundle specification, ``bundle.yaml``."""

    version: str
    """Release version of the bundle."""

    chart: Path
    """The ``fl-site`` chart, packaged with ``helm package``."""

    images: tuple[ImageSource, ...] = ()
    """Container images."""

    helm: HelmSource | None = None
    """Helm to install on the hosts. Unset: each host must already have Helm 4."""

    k3s: K3sSource | None = None
    """K3s files, for sites with ``distro: k3s``."""

    snaps: tuple[SnapSource, ...] = ()
    """Snaps for MicroK8s sites, with ``microk8s`` last. Empty: hosts install from the snap store."""

    gpu_chart: Path | None = None
    """The chart of the NVIDIA device plugin, packaged with ``helm package``."""

    gpu_packages: tuple[Path, ...] = ()
    """Debian packages of the NVIDIA container toolkit and its dependencies."""

    wheels: Path | None = None
    """Directory of Python wheels to include, for a package mirror at the site."""


def build(source: Path, out: Path, *, key: Path | None = None) -> Manifest:
    """Build or update a bundle.

    Args:
        source: The bundle specification. Relative paths in it are resolved against its directory.
        out: Directory of the bundle.
        key: Private SSH key to sign with, or the public key of one held by ssh-agent.

    Guarantees:
        The same files give a bit-identical manifest. An existing bundle stays valid until the new manifest replaces
        the old one.

    Raises:
        ConfigError: If the specification or a file it names is invalid.
    """
    spec = load(BundleSource, read_yaml(source))
    base_dir = source.resolve().parent
    blobs = out / BLOBS
    blobs.mkdir(parents=True, exist_ok=True)
    files = [
        _store_file(blobs, base_dir / path, kind, version) for path, kind, version in _source_files(spec, base_dir)
    ]
    images = tuple(_store_image(blobs, base_dir / image.archive, image) for image in spec.images)
    manifest = Manifest(version=spec.version, files=tuple(files), images=images)
    text = dump_manifest(manifest)
    write_atomic(out / SBOM, sbom(manifest))
    (out / SIGNATURE).unlink(missing_ok=True)
    write_atomic(out / MANIFEST, text)
    if key is not None:
        _sign(out, key)
    for stale in blobs.iterdir():
        is_blob = re.fullmatch(r"\.?[0-9a-f]{64}(\.part)?", stale.name)
        if is_blob and stale.name not in manifest.blobs:
            stale.unlink()
    sync_directory(blobs)
    return manifest


def verify(bundle: Path, *, signers: Path | None = None) -> Manifest:
    """Verify a bundle's signature and the digest of every file.

    Raises:
        InputError: For the first missing or damaged file, or an invalid signature.
    """
    manifest = read_manifest(bundle)
    if signers is not None:
        _check_signature(bundle, signers)
    for sha256, size_bytes in manifest.blobs.items():
        path = bundle / BLOBS / sha256
        if not path.is_file():
            raise InputError(f"{path} is missing", hint="fl fleet bundle build")
        if path.stat().st_size != size_bytes or digest_of(path)[0] != sha256:
            raise InputError(
                f"{path} is damaged: its digest does not match", hint="remove it and run fl fleet bundle build"
            )
    return manifest


def sbom(manifest: Manifest) -> str:
    """Return the bundle's software bill of materials in CycloneDX 1.5 format."""
    components: list[dict[str, Any]] = []
    for file in manifest.files:
        component: dict[str, Any] = {"type": "file", "name": file.name, "version": file.version}
        if file.kind == "wheel":
            name = file.name.split("-")[0].lower().replace("_", "-")
            component |= {"type": "library", "name": name, "purl": f"pkg:pypi/{name}@{file.version}"}
        component["hashes"] = [{"alg": "SHA-256", "content": file.sha256}]
        components.append(component)
    for image in manifest.images:
        name, _, tag = image.reference.rpartition(":")
        digest = {"alg": "SHA-256", "content": image.digest.removeprefix("sha256:")}
        components.append({"type": "container", "name": name, "version": tag, "hashes": [digest]})
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "fedfleet-bundle", "version": manifest.version}},
        "components": components,
    }
    return json.dumps(document, indent=1, sort_keys=True) + "\n"


def _source_files(spec: BundleSource, base_dir: Path) -> Iterator[tuple[Path, Kind, str]]:
    """Yield the path, kind and version of each file in the specification."""
    yield spec.chart, "chart", spec.version
    if spec.helm:
        yield spec.helm.binary, "helm", spec.helm.version
    if spec.k3s:
        yield spec.k3s.binary, "k3s", spec.k3s.version
        yield spec.k3s.install, "k3s-install", spec.k3s.version
        if spec.k3s.images:
            yield spec.k3s.images, "k3s-images", spec.k3s.version
    for snap in spec.snaps:
        yield snap.assertion, "snap-assertion", ""
        yield snap.file, "snap", _snap_revision(base_dir / snap.assertion)
    if spec.gpu_chart:
        yield spec.gpu_chart, "gpu-chart", ""
    for package in spec.gpu_packages:
        yield package, "gpu-package", ""
    if spec.wheels:
        for wheel in sorted((base_dir / spec.wheels).glob("*.whl")):
            yield wheel, "wheel", _wheel_version(wheel)


def _snap_revision(assertion: Path) -> str:
    """Return a snap's revision from its store assertion, or an empty string if it has none."""
    try:
        found = re.search(rb"^snap-revision: (\d+)$", assertion.read_bytes(), re.MULTILINE)
    except OSError:
        return ""  # _store_file reports the unreadable file
    return found[1].decode() if found else ""


def _store_file(blobs: Path, path: Path, kind: Kind, version: str) -> File:
    """Copy a file into the bundle under its digest."""
    try:
        sha256, size_bytes = digest_of(path)
        target = blobs / sha256
        if not target.is_file() or target.stat().st_size != size_bytes:
            part = blobs / f".{sha256}.part"
            shutil.copyfile(path, part)
            part.replace(target)
    except FileNotFoundError as err:
        raise ConfigError(f"no such file: {path}, the bundle's {kind}") from err
    except OSError as err:
        raise StorageError(f"cannot copy {path} into the bundle: {err.strerror}") from err
    return File(kind=kind, name=path.name, version=version, sha256=sha256, size_bytes=size_bytes)


def _store_image(blobs: Path, path: Path, source: ImageSource) -> Image:
    """Copy an OCI archive into the bundle blob by blob, so that shared layers are stored and sent only once."""
    try:
        with tarfile.open(path) as archive:
            members = {member.name.removeprefix("./"): member for member in archive if member.isfile()}

            def read(name: str) -> bytes:
                file = archive.extractfile(members[name])
                assert file is not None
                return file.read()

            manifests = json.loads(read("index.json"))["manifests"]
            if len(manifests) != 1:
                raise ConfigError(f"{path} holds {len(manifests)} images, must be one")
            top = manifests[0]
            found: dict[str, int] = {}
            for descriptor in _descriptors(top, lambda digest: json.loads(read(f"blobs/sha256/{digest}"))):
                digest = descriptor["digest"].removeprefix("sha256:")
                name = f"blobs/sha256/{digest}"
                if name not in members:
                    continue  # a blob for another platform, omitted by the export tool
                found[digest] = members[name].size
                file = archive.extractfile(members[name])
                assert file is not None
                _store_stream(blobs, digest, file, path)
    except FileNotFoundError as err:
        raise ConfigError(f"no such file: {path}, the archive of {source.reference}") from err
    except (tarfile.TarError, KeyError, ValueError) as err:
        raise ConfigError(f"{path} is not an OCI archive: {err}", hint="skopeo copy … oci-archive:FILE") from err
    return Image(
        reference=source.reference,
        digest=top["digest"],
        media_type=top["mediaType"],
        size_bytes=top["size"],
        value=source.value,
        only=source.only,
        blobs=tuple(Blob(sha256=digest, size_bytes=size) for digest, size in found.items()),
    )


def _descriptors(top: Mapping[str, Any], read: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the descriptor of a manifest or index and, recursively, everything it references."""
    yield top
    if "index" in top["mediaType"] or "manifest.list" in top["mediaType"]:
        for below in read(top["digest"].removeprefix("sha256:"))["manifests"]:
            yield from _descriptors(below, read)
    elif "manifest" in top["mediaType"]:
        document = read(top["digest"].removeprefix("sha256:"))
        yield document["config"]
        yield from document["layers"]


def _store_stream(blobs: Path, digest: str, file: IO[bytes], path: Path) -> None:
    target = blobs / digest
    if target.is_file():
        return
    part = blobs / f".{digest}.part"
    try:
        with part.open("wb") as out:
            shutil.copyfileobj(file, out, 1 << 20)
        if digest_of(part)[0] != digest:
            raise ConfigError(f"{path} is damaged: blob {digest[:12]} does not match its digest")
        part.replace(target)
    finally:
        part.unlink(missing_ok=True)


def _wheel_version(wheel: Path) -> str:
    """Read the version from the wheel's metadata, because the file name can be wrong."""
    with zipfile.ZipFile(wheel) as archive:
        name = next(entry for entry in archive.namelist() if entry.endswith(".dist-info/METADATA"))
        for line in archive.read(name).decode().splitlines():
            if line.startswith("Version: "):
                return line.removeprefix("Version: ").strip()
    return ""


def _sign(bundle: Path, key: Path) -> None:
    done = _ssh_keygen(["-Y", "sign", "-f", str(key), "-n", NAMESPACE], (bundle / MANIFEST).read_bytes())
    if done.returncode != 0:
        raise ProcessError(f"ssh-keygen could not sign the bundle: {done.stderr.decode(errors='replace').strip()}")
    write_atomic(bundle / SIGNATURE, done.stdout)


def _check_signature(bundle: Path, signers: Path) -> None:
    signature = bundle / SIGNATURE
    if not signature.is_file():
        raise InputError(f"{bundle} is not signed", hint="fl fleet bundle build --key FILE")
    if not signers.is_file():
        raise InputError(f"no such file: {signers}")
    args = ["-Y", "verify", "-f", str(signers), "-I", SIGNER, "-n", NAMESPACE, "-s", str(signature)]
    done = _ssh_keygen(args, (bundle / MANIFEST).read_bytes())
    if done.returncode != 0:
        output = (done.stderr + done.stdout).decode(errors="replace").strip().splitlines() or ["no reason given"]
        raise InputError(f"the signature of {bundle} is invalid: {output[0]}")


def _ssh_keygen(args: list[str], stdin: bytes) -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(
            ["ssh-keygen", *args], input=stdin, capture_output=True, timeout=SIGN_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as err:
        raise ProcessError(f"cannot run ssh-keygen: {err}", hint="install OpenSSH's client") from err
