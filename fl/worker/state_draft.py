"""A file without a name, into which a large state is received, and which then becomes its version without a copy.

The kernel deletes the file if its process is killed. ``fl.worker.state_file`` completes it, and a store names it.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import secrets
import tempfile
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.system.files import sync_directory
from fl.system.files.file_errors import writing
from fl.system.handles import open_descriptor
from fl.system.machine.portable import descriptor_path

LARGE_BYTES = 16 << 20
"""Less than this stays in memory."""

_BLOCK_BYTES = 1 << 20


class _Mapping(mmap.mmap):
    """The memory of one allocation. Its arrays keep the draft open."""

    draft: Draft
    start: int
    """The offset of its first byte in the file."""


class Draft:
    """A growing file. Pickling gives its content as bytes, and writing raises ``StorageError``.

    Args:
        directory: An existing directory on the store's file system.
        header_bytes: The room to leave at the start.

    Attributes:
        is_complete: Whether it has its header, and must no longer change.
    """

    def __init__(self, directory: Path, header_bytes: int = 0) -> None:
        self._label = directory / "site state"
        self.header_bytes = header_bytes
        self.size_bytes = header_bytes
        self.is_complete = False
        with writing(self._label):
            self._descriptor = _open_unnamed(directory)
        weakref.finalize(self, os.close, self._descriptor)

    def __reduce__(self) -> tuple[Any, ...]:
        return bytes, (bytes(self.content()),)

    def allocate(self, size_bytes: int) -> npt.NDArray[np.uint8]:
        """Return the next bytes as a writable array. They get their blocks now, because a full disk would be SIGBUS."""
        skipped_bytes = self.size_bytes % mmap.ALLOCATIONGRANULARITY
        start = self.size_bytes - skipped_bytes
        with writing(self._label):
            try:
                self._claim_blocks(size_bytes)
            except OSError:
                os.ftruncate(self._descriptor, self.size_bytes)  # the failed call may have filled the disk
                raise
            mapping = _Mapping(self._descriptor, skipped_bytes + size_bytes, offset=start)
        mapping.draft = self
        mapping.start = start
        self.size_bytes += size_bytes
        return np.frombuffer(mapping, np.uint8, size_bytes, skipped_bytes)

    def append(self, chunks: Iterable[bytes | memoryview]) -> None:
        """Write at the end."""
        for chunk in chunks:
            self._write(chunk, self.size_bytes)
            self.size_bytes += len(chunk)

    def complete(self, header: bytes) -> None:
        """Fill the room at the start."""
        assert len(header) == self.header_bytes
        self._write(header, 0)
        self.is_complete = True

    def content(self) -> memoryview:
        """Map the file for reading."""
        return memoryview(mmap.mmap(self._descriptor, self.size_bytes, access=mmap.ACCESS_READ))

    def link(self, path: Path, *, sync: bool) -> bool:
        """Make it the file at ``path`` atomically; return false if the file system cannot do that."""
        part = path.with_name(f".{path.name}.{secrets.token_hex(4)}.part")
        with writing(path):
            if sync:
                os.fsync(self._descriptor)
            with open_descriptor(path.parent, os.O_RDONLY | os.O_DIRECTORY) as directory:
                try:  # without a directory's descriptor, Python would not follow that link
                    os.link(descriptor_path(self._descriptor), part.name, dst_dir_fd=directory)
                except OSError:
                    return False
            part.replace(path)
            if sync:
                sync_directory(path.parent)
        return True

    def _claim_blocks(self, size_bytes: int) -> None:
        try:
            os.posix_fallocate(self._descriptor, self.size_bytes, size_bytes)
            return
        except AttributeError:  # macOS
            pass
        except OSError as err:
            if err.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise
        zeros = memoryview(bytes(_BLOCK_BYTES))
        written_bytes = 0
        while written_bytes < size_bytes:
            block = zeros[: size_bytes - written_bytes]
            written_bytes += os.pwrite(self._descriptor, block, self.size_bytes + written_bytes)

    def _write(self, chunk: bytes | memoryview, offset: int) -> None:
        view = memoryview(chunk)
        written_bytes = 0
        with writing(self._label):
            while written_bytes < len(view):
                block = view[written_bytes : written_bytes + _BLOCK_BYTES]
                written_bytes += os.pwrite(self._descriptor, block, offset + written_bytes)


def locate(array: npt.NDArray[Any]) -> tuple[Draft, int] | None:
    """Return the draft in which a contiguous array lies, and the array's offset in it."""
    owner: object = array
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    if not (isinstance(owner, _Mapping) and array.flags.c_contiguous and array.nbytes):
        return None
    mapping_address = np.frombuffer(owner, np.uint8).ctypes.data
    return owner.draft, owner.start + array.ctypes.data - mapping_address


def _open_unnamed(directory: Path) -> int:
    with contextlib.suppress(AttributeError, OSError):  # macOS and NFS lack it
        return os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o600)
    with tempfile.TemporaryFile(dir=directory, prefix=".", suffix=".part") as file:
        return os.dup(file.fileno())
