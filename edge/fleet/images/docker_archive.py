"""Converts the output of ``docker save`` to an OCI archive with one image and compressed layers.

Only ``manifest.json`` is read, because every version and image store writes it. Docker 24 writes no OCI index; the
classic store does not compress layers, and its first OCI manifests omit them (moby, ``image/tarexport/save.go``);
and the containerd store nests indexes (containerd, ``images/archive/exporter.go``).
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import shutil
import tarfile
import tempfile
from pathlib import Path
from typing import IO, Any

from fl.errors import ProcessError

MEDIA = "application/vnd.oci.image"
COMPRESSIONS = {b"\x1f\x8b\x08": "gzip", b"\x28\xb5\x2f": "zstd"}
CHUNK_BYTES = 1 << 20


def convert(saved: Path, target: Path, reference: str) -> None:
    """Write the OCI archive. Equal layers get equal digests, so that a bundle stores them once."""
    try:
        with tarfile.open(saved) as source, tarfile.open(target, "w") as archive:
            (image,) = json.load(_open(source, "manifest.json"))
            manifest: dict[str, Any] = {"schemaVersion": 2, "mediaType": f"{MEDIA}.manifest.v1+json"}
            manifest["config"] = _add_blob(archive, _open(source, image["Config"]), "config.v1+json")
            manifest["layers"] = [_add_layer(archive, _open(source, name), target.parent) for name in image["Layers"]]
            entry = _add_blob(archive, _encode(manifest), "manifest.v1+json")
            entry["annotations"] = {"org.opencontainers.image.ref.name": reference}
            _add(archive, "index.json", _encode({"schemaVersion": 2, "manifests": [entry]}))
            _add(archive, "oci-layout", _encode({"imageLayoutVersion": "1.0.0"}))
    except (tarfile.TarError, KeyError, ValueError) as err:
        raise ProcessError(
            f"docker saved an incomplete archive of {reference}: {err}", hint="fl fleet images --refresh"
        ) from err


def _open(archive: tarfile.TarFile, name: str) -> IO[bytes]:
    file = archive.extractfile(name)
    if file is None:
        raise KeyError(name)
    return file


def _encode(document: object) -> IO[bytes]:
    return io.BytesIO(json.dumps(document).encode())


def _add_layer(archive: tarfile.TarFile, layer: IO[bytes], scratch: Path) -> dict[str, Any]:
    if compression := COMPRESSIONS.get(layer.read(3)):
        return _add_blob(archive, layer, f"layer.v1.tar+{compression}")
    layer.seek(0)
    with tempfile.TemporaryFile(dir=scratch) as compressed:
        with gzip.GzipFile(filename="", fileobj=compressed, mode="wb", compresslevel=5, mtime=0) as stream:
            shutil.copyfileobj(layer, stream, CHUNK_BYTES)
        return _add_blob(archive, compressed, "layer.v1.tar+gzip")


def _add_blob(archive: tarfile.TarFile, file: IO[bytes], kind: str) -> dict[str, Any]:
    file.seek(0)
    digest = hashlib.sha256()
    while chunk := file.read(CHUNK_BYTES):
        digest.update(chunk)
    descriptor = {"mediaType": f"{MEDIA}.{kind}", "digest": f"sha256:{digest.hexdigest()}", "size": file.tell()}
    name = f"blobs/sha256/{digest.hexdigest()}"
    if name not in archive.getnames():
        _add(archive, name, file)
    return descriptor


def _add(archive: tarfile.TarFile, name: str, file: IO[bytes]) -> None:
    member = tarfile.TarInfo(name)
    member.size = file.seek(0, io.SEEK_END)
    file.seek(0)
    archive.addfile(member, file)
