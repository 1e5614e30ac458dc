"""Resumable, verified file reception, used by the link for downloads and by the gateway for uploads.

Chunks are appended to ``<name>.part``. After a crash at any byte, the partial file is hashed again and the transfer
resumes at its end. A file gets its final name only when it is complete and matches its digest. No byte is sent twice.

A partial file can overwrite an old file (``reuse``), because allocating pages is a quarter of a transfer's CPU time.
Its length then says nothing, so an extended attribute has the number of bytes received.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import functools
import os
import re
import signal
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from fl.errors import RefusedError
from fl.system.files import sync_directory
from fl.system.files.digests import DIGESTS
from fl.system.files.file_errors import writing
from fl.system.files.hashes import algorithm_of
from fl.system.handles import WRITEBACK_BYTES as WRITEBACK_BYTES
from fl.system.handles import start_writeback

PIECE_BYTES = 1 << 20
"""Maximum chunk size of a transfer."""
MIN_PIECE_BYTES = 4096
READ_BYTES = 1 << 20
RECEIVED_ATTRIBUTE = "user.fedfleet.received"
SPARE = "spare."
"""Prefix of the files in a run's directory at the gateway that uploads may overwrite."""
MIN_SPARE_BYTES = 32 << 20

DIGEST = re.compile(r"[0-9a-f]{64}")
"""SHA-256 in hexadecimal."""


FORBIDDEN, UNAVAILABLE = 403, 503
"""Status codes for a permanent and for a temporary refusal."""
DAMAGED = 409
"""Status code for a complete file that does not match its digest, and must be sent again from the start."""


class SupersededError(Exception):
    """A newer transfer has taken over this file."""


class DamagedError(RefusedError):
    """A file does not match its digest, and has been deleted."""


def part_of(path: Path) -> Path:
    """Return the path of the partial file for ``path``."""
    return path.with_name(f"{path.name}.part")


def size_of(path: Path) -> tuple[int, bool]:
    """Return the number of bytes received for a file, and whether it is complete."""
    with contextlib.suppress(FileNotFoundError):
        return path.stat().st_size, True
    with contextlib.suppress(FileNotFoundError):
        received_bytes = _reused_bytes(part_of(path))
        return part_of(path).stat().st_size if received_bytes is None else received_bytes, False
    return 0, False


def reuse(old: Path, path: Path) -> None:
    """Remove ``old``. If possible, it becomes the empty partial file of ``path``.

    That is impossible if it has another name, if any process has it open or mapped, if ``path`` has a partial file, or
    if the file system lacks leases or extended attributes.
    """
    with contextlib.suppress(OSError), old.open("r+b", buffering=0) as file:
        if os.fstat(file.fileno()).st_nlink == 1 and not part_of(path).exists():
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # a broken lease would otherwise kill this process
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)  # granted only to a file's sole user
            os.setxattr(file.fileno(), RECEIVED_ATTRIBUTE, b"0")
            old.rename(part_of(path))
    old.unlink(missing_ok=True)


def _reused_bytes(part: Path) -> int | None:
    """Return the number of bytes received into a reused file; ``None`` for any other."""
    try:
        return int(os.getxattr(part, RECEIVED_ATTRIBUTE))
    except (OSError, ValueError):
        return None


class PartialFile:
    """A file that is being received. Its methods block on disk I/O, so an event loop must call them in threads.

    Args:
        path: The final path; the directory must exist.
        digest: The complete file's digest, a ``FILE_DIGEST``.
        writes_behind: Whether to start writeback during the transfer, so that a durable ``finish`` is fast.

    Raises:
        StorageError: If disk I/O fails, here or in any method.
    """

    def __init__(self, path: Path, digest: str, *, writes_behind: bool = False) -> None:
        self.path, self.digest = path, digest
        self._writes_behind, self._behind_bytes = writes_behind, 0
        self._part = part_of(path)
        self._hash = DIGESTS[algorithm_of(digest)]()
        self._lock = threading.Lock()
        self.size_bytes = 0
        """Number of bytes received."""
        reused_bytes = _reused_bytes(self._part)
        self._is_reused = reused_bytes is not None
        with writing(path):
            self._file: int | None = os.open(self._part, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            end = os.fstat(self._file).st_size if reused_bytes is None else reused_bytes
            while piece := os.read(self._file, min(READ_BYTES, end - self.size_bytes)):
                self._hash.update(memoryview(piece))
                self.size_bytes += len(piece)

    def write(self, piece: bytes | memoryview) -> None:
        """Append a chunk.

        Raises:
            SupersededError: If it was closed.
        """
        with self._lock:
            view = memoryview(piece)
            with writing(self.path):
                while view:
                    written = os.write(self._descriptor(), view)
                    self._hash.update(view[:written])
                    self.size_bytes += written
                    view = view[written:]
                if self._is_reused:
                    os.setxattr(self._descriptor(), RECEIVED_ATTRIBUTE, b"%d" % self.size_bytes)
                if self._writes_behind and self.size_bytes - self._behind_bytes >= WRITEBACK_BYTES:
                    start_writeback(self._descriptor(), self._behind_bytes, self.size_bytes - self._behind_bytes)
                    self._behind_bytes = self.size_bytes

    @contextlib.asynccontextmanager
    async def appending(
        self, count: Callable[[int], None] = lambda size_bytes: None
    ) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
        """Yield an asynchronous ``write`` that overlaps each write with receiving the next chunk.

        Args:
            count: Called with the size of each chunk after it is written.
        """
        last_write: asyncio.Future[None] | None = None

        def count_written(size_bytes: int, write: asyncio.Future[None]) -> None:
            if not write.cancelled() and write.exception() is None:
                count(size_bytes)

        async def append(piece: bytes) -> None:
            nonlocal last_write
            if last_write:
                await asyncio.shield(last_write)
            last_write = asyncio.get_running_loop().run_in_executor(None, self.write, piece)
            last_write.add_done_callback(functools.partial(count_written, len(piece)))

        try:
            yield append
        finally:
            if last_write:
                await asyncio.shield(last_write)
                await asyncio.sleep(0)  # for its callback

    def finish(self, *, durable: bool = True) -> None:
        """Verify the file and rename it to its final name, syncing it first if ``durable``.

        Raises:
            DamagedError: If it does not match its digest.
            SupersededError: If it was closed.
        """
        with self._lock:
            descriptor = self._descriptor()
            with writing(self.path):
                if self._hash.hexdigest() != self.digest:
                    self._part.unlink(missing_ok=True)
                    raise DamagedError(
                        f"the received file has the digest {self._hash.hexdigest()[:16]}…, expected {self.digest[:16]}…"
                    )
                if self._is_reused:
                    os.ftruncate(descriptor, self.size_bytes)
                    os.removexattr(descriptor, RECEIVED_ATTRIBUTE)
                if durable:
                    os.fsync(descriptor)
                self._part.rename(self.path)
                if durable:
                    sync_directory(self.path.parent)

    def close(self) -> None:
        """Close the file, keeping the data received so far."""
        with self._lock:
            if self._file is not None:
                os.close(self._file)
                self._file = None

    def _descriptor(self) -> int:
        if self._file is None:
            raise SupersededError
        return self._file
