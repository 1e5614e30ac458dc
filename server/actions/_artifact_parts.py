"""Collects an artifact that is uploaded in parts, so that it passes proxies and an interrupted upload can continue.

The state of an upload is one file beside the artifacts, whose length is the number of bytes received. Any API replica
can extend it without a lock, because a part is written at its offset, so that a repeated part changes nothing. The file
is not synced or trusted: the complete upload is copied and checked against its digest like a single request. The
scheduler deletes an abandoned upload after a day, and backups leave it out.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterable
from pathlib import Path

from fl.errors import InputError, StorageError
from fl.system.files import storage_error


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
        hint = "free some disk space at the centre, then repeat fl model release"
        raise StorageError(storage_error(artifact, err).message, hint=hint) from err
    return size_bytes
