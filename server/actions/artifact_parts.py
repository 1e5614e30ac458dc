"""Collects an artifact that is uploaded in parts, so that it passes proxies and an interrupted upload can continue.

The state of an upload is one file beside the artifacts, whose length is the number of bytes received. Any API replica
can extend it without a lock, because a part is written at its offset, so that a repeated part changes nothing. The file
is not synced or trusted: the complete upload is copied and checked against its digest like a single request. The
scheduler deletes an abandoned upload after a day, and backups leave it out. A project's uploaded weights arrive in the
same way.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from fl.errors import InputError, StorageError
from fl.system.files import storage_error, sync_directory

SPACE_HINT = "free some disk space at the centre, then repeat the command"


@dataclasses.dataclass(frozen=True, slots=True)
class VerifiedFile:
    """A complete upload under a temporary name."""

    path: Path
    target: Path
    size_bytes: int

    def move_into_place(self) -> None:
        """Give the file its final name, durably."""
        self.path.replace(self.target)
        sync_directory(self.target.parent)


@contextlib.contextmanager
def verified(target: Path, chunks: Iterable[bytes], digest: str, *, limit_bytes: int) -> Iterator[VerifiedFile]:
    """Write an upload beside its target. The file is deleted unless the caller moves it into place.

    Raises:
        InputError: If it is empty or too large, or does not have this SHA-256.
        StorageError: If it cannot be written.
    """
    try:
        for folder in reversed(target.parents[:3]):
            folder.mkdir(mode=0o700, exist_ok=True)
        # A unique name, because several API replicas may receive the same file.
        descriptor, part = tempfile.mkstemp(".part", f".{digest}.", target.parent)
        try:
            size_bytes = _receive(descriptor, chunks, digest, limit_bytes)
            yield VerifiedFile(Path(part), target, size_bytes)
        finally:
            with contextlib.suppress(OSError):
                Path(part).unlink()
    except OSError as err:
        raise StorageError(storage_error(target, err).message, hint=SPACE_HINT) from err


def _receive(descriptor: int, chunks: Iterable[bytes], digest: str, limit_bytes: int) -> int:
    hasher, size_bytes = hashlib.sha256(), 0
    with os.fdopen(descriptor, "wb") as file:
        for chunk in chunks:
            size_bytes += len(chunk)
            if size_bytes > limit_bytes:
                raise InputError(f"the artifact is larger than {limit_bytes >> 20} MiB")
            hasher.update(chunk)
            file.write(chunk)
        if not size_bytes:
            raise InputError("the artifact is empty", hint="send the ONNX file as the request's body")
        if hasher.hexdigest() != digest:
            raise InputError(
                f"the uploaded artifact has the SHA-256 {hasher.hexdigest()}, not {digest}", hint="upload it again"
            )
        file.flush()
        os.fsync(descriptor)
    return size_bytes


def receive_part(
    artifact: Path, part: bytes, *, offset: int, size_bytes: int, store: Callable[[Iterable[bytes]], None]
) -> int:
    """Add a part to an upload, and return the offset of the next part, which is ``size_bytes`` once it is stored.

    Args:
        artifact: Where ``store`` puts the complete file.
        part: The bytes from ``offset`` on. They are ignored if earlier bytes are missing.
        offset: Only a part at 0 starts an upload.
        size_bytes: The length of the complete file.
        store: Verifies and stores the complete file.

    Raises:
        InputError: If the part ends after ``size_bytes``, or ``store`` refuses the file, which discards the upload.
        StorageError: If the part cannot be written. The bytes received before are kept.
    """
    if offset + len(part) > size_bytes:
        raise InputError(f"the part ends at byte {offset + len(part)}, but the artifact has size_bytes = {size_bytes}")
    partial = artifact.with_name(f".{artifact.stem}.part")
    try:
        for folder in reversed(artifact.parents[:3]):
            folder.mkdir(mode=0o700, exist_ok=True)
        try:
            descriptor = os.open(partial, os.O_RDWR | (0 if offset else os.O_CREAT), 0o600)
        except FileNotFoundError:  # completed by a request whose response was lost, or deleted
            return size_bytes if artifact.is_file() else 0
        with os.fdopen(descriptor, "r+b") as file:
            if offset <= file.seek(0, os.SEEK_END):
                file.seek(offset)
                file.write(part)
            if (received_bytes := file.seek(0, os.SEEK_END)) < size_bytes:
                return received_bytes
            file.seek(0)
            try:
                store(iter(functools.partial(file.read, 1 << 20), b""))
            except InputError:
                partial.unlink(missing_ok=True)
                raise
        partial.unlink(missing_ok=True)
    except OSError as err:
        raise StorageError(storage_error(artifact, err).message, hint=SPACE_HINT) from err
    return size_bytes
