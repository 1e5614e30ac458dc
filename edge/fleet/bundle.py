"""Build and verify bundles: directories with everything an air-gapped site needs. Used by ``fl fleet bundle``.

Files are content-addressed, so releases share identical files and a host is never sent a file it already has. An
``ssh-keygen`` signature covers the manifest, and the manifest's digests cover everything else.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Container, Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from edge.fleet import bundle_file, bundle_parts, cpu_architectures
from edge.fleet.bundle_file import BundleSource, ImageSource
from edge.fleet.downloads.registry import PulledImage
from edge.fleet.manifest import (
    BLOBS,
    MANIFEST,
    SBOM,
    SIGNATURE,
    Blob,
    File,
    Image,
    Manifest,
    digest_of,
    dump_manifest,
    read_manifest,
)
from fl import console
from fl.errors import ConfigError, InputError, ProcessError, StorageError
from fl.system.files import Lock, sync_directory, write_atomic

SIGNER, NAMESPACE = "fleet", "fedfleet-bundle"
SIGN_TIMEOUT_S = 120


def build(
    source: Path,
    out: Path,
    *,
    key: Path | None = None,
    architecture: str | None = None,
    mirror: str | None = None,
    ca: Path | None = None,
    engine: str | None = None,
    base: str | None = None,
) -> Manifest:
    """Build or update a bundle.

    Args:
        source: The bundle specification. Relative paths in it are resolved against its directory.
        out: Directory of the bundle.
        key: Private SSH key to sign with, or the public key of one held by ssh-agent.
        architecture: The architecture to build; required if the specification lists several.
        mirror: Address from which ``https://HOST/PATH`` is downloaded as ``MIRROR/HOST/PATH``. Defaults to
            ``FEDFLEET_MIRROR``.
        ca: PEM certificates that downloads trust in addition to the system's.
        engine: ``docker``, ``podman`` or ``buildah``, which builds fedfleet's images. Detected by default.
        base: Base image of fedfleet's images.

    Guarantees:
        The same files give a bit-identical manifest. An existing bundle stays valid until the new manifest replaces
        the old one.

    Raises:
        ConfigError: If the specification or a file it names is invalid.
        UnreachableError: If a download fails.
        InputError: If a download does not have the expected digest.
    """
    spec = bundle_file.read(source)
    architecture = _select_architecture(spec, architecture)
    bundle_parts.check_engine(spec, architecture, engine, base)
    if key is not None and spec.distro:
        _signature("", key)  # an unusable key fails now, and not after the images are built
    with _writing(out) as scratch:
        with bundle_parts.open_catalogue(source, mirror, ca) as catalogue:
            parts = bundle_parts.Parts(spec, source, architecture, catalogue, scratch)
            catalogue.download()
        blobs = out / BLOBS
        files = tuple(_store_file(blobs, part.unpacked(scratch)) for part in parts.files)
        images = [_store_image(blobs, content, image) for image, content in parts.images]
        own_images = [
            _store_image(blobs, archive, image)
            for image, archive in bundle_parts.build_images(spec, architecture, engine, base)
        ]
        manifest = Manifest(version=parts.version, files=files, images=(*own_images, *images))
        if spec.distro:
            _check_architecture(out, manifest, architecture)
        _publish(out, manifest, key)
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


def _select_architecture(spec: BundleSource, requested: str | None) -> str:
    available = bundle_file.listed(spec.architecture)
    if requested is None and len(available) == 1:
        return available[0]
    if requested is None or requested not in available:
        raise ConfigError(f"the bundle file is for {' and '.join(available)}", hint="pass one of them as architecture")
    return requested


@contextlib.contextmanager
def _writing(out: Path) -> Iterator[Path]:
    """Lock a bundle, because another build would delete this one's blobs as stale. Yield a scratch directory."""
    try:
        (out / BLOBS).mkdir(parents=True, exist_ok=True)
        with Lock(out / ".lock", hint="wait for that build"), tempfile.TemporaryDirectory() as scratch:
            yield Path(scratch)
    except OSError as err:
        raise StorageError(f"cannot build {out}: {err}", hint="check the free disk space and permissions") from err


def _check_architecture(out: Path, manifest: Manifest, architecture: str) -> None:
    for name, available in cpu_architectures.read(out, manifest).items():
        if architecture not in available:
            raise ConfigError(
                f"architecture is {architecture}, but {name} is for {' and '.join(available)}",
                hint="replace that entry, or use one bundle file for each architecture",
            )


def _publish(out: Path, manifest: Manifest, key: Path | None) -> None:
    """Replace the manifest and its signature, and then delete the blobs that only the old manifest named."""
    text = dump_manifest(manifest)
    signature = None if key is None else _signature(text, key)
    write_atomic(out / SBOM, sbom(manifest))
    (out / SIGNATURE).unlink(missing_ok=True)
    write_atomic(out / MANIFEST, text)
    if signature is not None:
        write_atomic(out / SIGNATURE, signature)
    for stale in (out / BLOBS).iterdir():
        is_blob = re.fullmatch(r"\.?[0-9a-f]{64}(\.part)?", stale.name)
        if is_blob and stale.name not in manifest.blobs:
            stale.unlink()
    sync_directory(out / BLOBS)


def _store_file(blobs: Path, part: bundle_parts.FilePart) -> File:
    blob = _store_blob(blobs, part.path)
    return File(kind=part.kind, name=part.name, version=part.version, sha256=blob.sha256, size_bytes=blob.size_bytes)


def _store_blob(blobs: Path, path: Path) -> Blob:
    """Copy a file into the bundle under its digest."""
    try:
        sha256, size_bytes = digest_of(path)
        target = blobs / sha256
        if not target.is_file() or target.stat().st_size != size_bytes:
            part = blobs / f".{sha256}.part"
            shutil.copyfile(path, part)
            part.replace(target)
    except OSError as err:
        raise StorageError(f"cannot copy {path} into the bundle: {err.strerror}") from err
    return Blob(sha256=sha256, size_bytes=size_bytes)


def _store_image(blobs: Path, content: Path | PulledImage, source: ImageSource) -> Image:
    with console.busy(f"adding {source.reference}"):
        if isinstance(content, Path):
            return _store_archive(blobs, content, source)
        stored = tuple(_store_blob(blobs, path) for path in content.blobs)
    return Image(
        reference=source.reference,
        digest=f"sha256:{stored[0].sha256}",
        media_type=content.media_type,
        size_bytes=stored[0].size_bytes,
        value=source.value,
        only=source.only,
        blobs=stored,
    )


def _store_archive(blobs: Path, path: Path, source: ImageSource) -> Image:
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
            descriptors = list(_descriptors(top, read, members))
            if all(_is_index(descriptor) for descriptor in descriptors):
                raise ValueError("it has the manifest of no platform")
            for descriptor in descriptors:
                digest = descriptor["digest"].removeprefix("sha256:")
                name = _member_name(descriptor)
                if name not in members:
                    continue  # a blob for another platform, omitted by the export tool
                found[digest] = members[name].size
                file = archive.extractfile(members[name])
                assert file is not None
                _store_stream(blobs, digest, file, path)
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


def _member_name(descriptor: Mapping[str, Any]) -> str:
    """Return a blob's name in an archive. The digest also becomes a file name, and part of a command at hosts."""
    if not re.fullmatch(r"sha256:[0-9a-f]{64}", descriptor["digest"]):
        raise ValueError(f"{descriptor['digest']!r} is not a SHA-256 digest")
    return f"blobs/{descriptor['digest'].replace(':', '/')}"


def _is_index(descriptor: Mapping[str, Any]) -> bool:
    return any(kind in descriptor.get("mediaType", "") for kind in ("index", "manifest.list"))


def _descriptors(
    top: Mapping[str, Any], read: Callable[[str], bytes], members: Container[str]
) -> Iterator[Mapping[str, Any]]:
    """Yield the descriptor of a manifest or index and, recursively, everything it references."""
    yield top
    if _is_index(top):
        for below in json.loads(read(_member_name(top)))["manifests"]:
            if _member_name(below) in members:  # ``docker save`` also lists the platforms that it has not pulled
                yield from _descriptors(below, read, members)
    elif "manifest" in top["mediaType"]:
        document = json.loads(read(_member_name(top)))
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


def _signature(text: str, key: Path) -> bytes:
    done = _ssh_keygen(["-Y", "sign", "-f", str(key), "-n", NAMESPACE], text.encode())
    if done.returncode != 0:
        cause = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        hint = "--key takes a private SSH key with mode 600, or the .pub file of a key in ssh-agent"
        raise ProcessError(f"ssh-keygen could not sign the bundle: {cause}", hint=hint)
    return done.stdout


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
