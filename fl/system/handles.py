"""Helpers for file descriptors, and for objects that must be closed. All of them let ``OSError`` propagate."""

from __future__ import annotations

import abc
import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Self


class Closing(abc.ABC):
    """Makes a class a context manager that calls ``close``."""

    @abc.abstractmethod
    def close(self) -> None:
        """Release the object's resources."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


@contextlib.contextmanager
def open_descriptor(path: Path, flags: int, *, lock: bool = False) -> Iterator[int]:
    """Yield a descriptor; a new file gets mode 0600. With ``lock``, wait for an exclusive ``flock`` and hold it."""
    descriptor = os.open(path, flags, 0o600)
    try:
        if lock:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield descriptor
    finally:
        os.close(descriptor)


WRITEBACK_BYTES = 8 << 20


def start_writeback(descriptor: int, offset: int, size_bytes: int) -> None:
    """Have Linux start to write a range to disk, so that a later sync is short. Dirty pages stay in the cache."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, offset, size_bytes, os.POSIX_FADV_DONTNEED)


def write_all(descriptor: int, data: bytes, *, sync: bool = True) -> None:
    """Write all the data, although a signal or a nearly full disk may cause a short write."""
    while data:
        data = data[os.write(descriptor, data) :]
    if sync:
        os.fsync(descriptor)
