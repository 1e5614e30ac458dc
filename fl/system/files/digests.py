"""File digests, recorded when a file is written and verified when it is read.

SHA-256 identifies a file for users, BLAKE3 a large one in transit, and CRC-32 only detects corruption
(docs/design/rounds.md).
"""

from __future__ import annotations

import errno
import hashlib
import os
import zlib
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol

from fl.errors import JournalError
from fl.system.files.hashes import Algorithm as Algorithm
from fl.system.files.hashes import Blake3, algorithm_of

READ_BACK_BYTES = 1 << 20
"""Chunk size for hashing; small enough to stay in the CPU cache between the read and the hash."""

HASH_AHEAD_BYTES = 1 << 20
"""Bytes written before background hashing continues; a smaller file is hashed when it is complete."""


class Digest(Protocol):
    """The interface that hashlib's objects and this module's classes share."""

    def update(self, data: memoryview, /) -> None:
        """Add bytes to the digest."""

    def hexdigest(self) -> str:
        """The digest as text."""


class Crc32:
    """CRC-32 (ISO 3309, as in zlib) with hashlib's interface. Its digest has the prefix ``crc32:``."""

    def __init__(self) -> None:
        self._value = 0

    def update(self, data: memoryview | bytes, /) -> None:
        """Add bytes to the digest."""
        self._value = zlib.crc32(data, self._value)

    def hexdigest(self) -> str:
        """``crc32:`` and eight hexadecimal digits."""
        return f"crc32:{self._value:08x}"


DIGESTS: Mapping[str, Callable[[], Digest]] = {"sha256": hashlib.sha256, "crc32": Crc32, "blake3": Blake3}


def content_digest(content: bytes | memoryview, algorithm: Algorithm) -> str:
    """Return the digest of bytes in memory."""
    digest = DIGESTS[algorithm]()
    digest.update(memoryview(content))
    return digest.hexdigest()


class FollowingHasher:
    """Hashes a file while it is being written, in a thread that reads the new bytes back.

    The thread may lag behind, so the writer can reuse its buffer immediately and hashing overlaps with disk I/O.
    Reading back from the page cache costs a tenth of the hashing itself.
    """

    def __init__(self, descriptor: int, digest: Digest) -> None:
        self._descriptor, self._digest = descriptor, digest
        self._written_bytes = self._hashed_bytes = self._expected_bytes = 0
        self._thread: ThreadPoolExecutor | None = None

    def follow(self, written_bytes: int) -> None:
        """Record that more bytes were written. Small files get no thread, and are hashed in ``finish``."""
        self._written_bytes += written_bytes
        if self._written_bytes - self._expected_bytes >= HASH_AHEAD_BYTES:
            self._expected_bytes = self._written_bytes
            self._thread = self._thread or ThreadPoolExecutor(1, "sha256")
            self._thread.submit(self._catch_up, self._written_bytes)

    def finish(self) -> str:
        """Hash the remaining bytes and return the digest. Raises ``OSError`` if the file cannot be read back."""
        if self._thread:
            self._thread.shutdown()
        self._catch_up(self._written_bytes)
        return self._digest.hexdigest()

    def stop(self) -> None:
        """Stop the thread, so that the descriptor can be closed safely."""
        if self._thread:
            self._thread.shutdown(cancel_futures=True)

    def _catch_up(self, stop: int) -> None:
        buffer = memoryview(bytearray(min(READ_BACK_BYTES, stop - self._hashed_bytes)))
        while self._hashed_bytes < stop:
            piece = buffer[: stop - self._hashed_bytes]
            read_bytes = os.preadv(self._descriptor, [piece], self._hashed_bytes)
            if not read_bytes:
                raise OSError(errno.EIO, "the file became shorter while it was written")
            self._digest.update(piece[:read_bytes])
            self._hashed_bytes += read_bytes


def file_digest(path: Path, algorithm: Algorithm = "sha256") -> str:
    """The digest of a file, as ``ArrayWriter.finish`` returns it.

    Raises:
        JournalError: If it cannot be read.
    """
    return file_digests(path, [algorithm])[0]


def file_digests(path: Path, algorithms: Sequence[Algorithm]) -> list[str]:
    """Return several digests of the same bytes; raises ``JournalError``."""
    digests = [DIGESTS[algorithm]() for algorithm in algorithms]
    buffer = memoryview(bytearray(READ_BACK_BYTES))
    try:
        with path.open("rb", buffering=0) as file:
            while read_bytes := file.readinto(buffer):
                for digest in digests:
                    digest.update(buffer[:read_bytes])
    except OSError as err:
        raise JournalError(f"cannot read {path}: {err}") from err
    return [digest.hexdigest() for digest in digests]


def is_intact(path: Path, digest: str) -> bool:
    """Return whether a file still matches its recorded digest.

    Raises:
        JournalError: If it cannot be read.
    """
    return file_digest(path, algorithm_of(digest)) == digest
