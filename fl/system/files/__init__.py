"""Files on disk. This module has atomic writes, secret files, and locks between processes.

Its siblings add digests and hash chains, archives, text encodings, free space, and errors that name the file.
The format of a particular file belongs with the code that owns the file.
"""

from __future__ import annotations

import contextlib
import datetime
import errno
import fcntl
import os
import secrets
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from fl.causes import Cause
from fl.errors import BusyError, ConfigError, StorageError
from fl.system.handles import open_descriptor

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


def check_exists(*paths: Path | None) -> None:
    """Refuse input paths that do not exist, before another argument can be blamed; ``None`` is an unset option.

    Raises:
        ConfigError: Naming the first one that is missing.
    """
    for path in paths:
        if path is not None and not path.exists():
            raise ConfigError(f"no such file or directory: {path}")


def write_atomic(path: Path, data: bytes | str, *, mode: int = 0o644, sync: bool = True) -> None:
    """Write a file atomically: after a crash, and for any reader, it has either the old or the new content.

    The data is written to a temporary file in the same directory (``.<name>.<random>.part``), synced and renamed over
    ``path``. The directory is synced too, so the content survives a power failure once this function returns.

    Args:
        path: The file; its directory must exist.
        data: The content; text is written as UTF-8.
        mode: Permissions of a file that is created or replaced, before the umask.
        sync: If false, the content survives a process crash but not a power failure.

    Raises:
        StorageError: If the disk is full or not writable; ``path`` is then unchanged.
    """
    with open_atomic(path, mode=mode, sync=sync) as file:
        file.write(data.encode() if isinstance(data, str) else data)


@contextlib.contextmanager
def open_atomic(path: Path, *, mode: int = 0o644, sync: bool = True) -> Iterator[BinaryIO]:
    """Like ``write_atomic``, but yield the temporary file. If the block raises, ``path`` is unchanged."""
    part = path.with_name(f".{path.name}.{secrets.token_hex(4)}.part")
    try:
        with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            yield file
            file.flush()
            if sync:
                os.fsync(file.fileno())
        part.replace(path)
        if sync:
            sync_directory(path.parent)
    except BaseException as err:
        with contextlib.suppress(OSError):
            part.unlink()
        if isinstance(err, OSError):
            raise storage_error(path, err) from err
        raise


def read_secret(path: Path) -> str:
    """Read a secret from a file that only its owner can read.

    Raises:
        ConfigError: If it cannot be read, others can read it, or it is empty.
    """
    try:
        mode, text = path.stat().st_mode, path.read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError) as err:
        raise ConfigError(f"cannot read the secret in {path}: {getattr(err, 'strerror', None) or err}") from err
    if mode & 0o077:
        raise ConfigError(f"{path} can be read by others", hint=f"chmod 600 {shlex.quote(str(path))}")
    if not text:
        raise ConfigError(f"{path} is empty", hint="write the secret into it")
    return text


def storage_error(path: Path, err: OSError) -> StorageError:
    """Return the error for a failed write to ``path``, with the free space on its disk."""
    try:
        status = os.statvfs(path.parent)
        left = f", {status.f_bavail * status.f_frsize >> 20} MiB left on that disk"
    except OSError:
        left = ""
    return StorageError(
        f"cannot write {path}: {err.strerror or err}{left}",
        hint="free some disk space, then continue a run with fl run resume" if err.errno in DISK_FULL_ERRNOS else None,
        public="a disk is full or is not writable" if err.errno in DISK_FULL_ERRNOS else None,
        cause=Cause.UNWRITABLE,
    )


def timestamped_path(parent: Path, name: str) -> Path:
    """Return an unused directory path that starts with the current UTC time and ends with ``name``.

    A long name is truncated to 100 bytes in total, so that it fits file systems, URLs and tables.
    """
    stamp = datetime.datetime.now(datetime.UTC).strftime("%Y%m%d-%H%M%S")
    name = name.encode()[:80].decode(errors="ignore")
    directory, number = parent / f"{stamp}-{name}", 1
    while directory.exists():  # two in one second
        number += 1
        directory = parent / f"{stamp}-{name}-{number}"
    return directory


def sync_directory(path: Path) -> None:
    """Sync a directory, so that the creation, renaming and removal of its files is durable."""
    with open_descriptor(path, os.O_RDONLY | os.O_DIRECTORY) as fd:
        os.fsync(fd)


class Lock:
    """An exclusive file lock (``flock``). The file contains the holder's PID.

    The kernel releases the lock when its holder exits, so a file left by a crash is taken over. Two objects for one
    path exclude each other even within one process.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder, Lock(Path(folder) / "lock"):
        ...     pass

    Args:
        path: The lock file; its directory must exist.
        hint: The hint of the error that is raised if the lock is already held.
    """

    def __init__(self, path: Path, *, hint: str | None = None) -> None:
        self.path = path
        self._hint = hint
        self._fd: int | None = None

    def acquire(self) -> None:
        """Take the lock without blocking.

        Raises:
            BusyError: If the lock is held; the message names the PID.
            StorageError: If the file cannot be created.
        """
        assert self._fd is None, "already held by this object"
        while self._fd is None:
            try:
                fd = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
            except OSError as err:
                raise StorageError(f"cannot lock {self.path}: {err.strerror}") from err
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as err:
                holder = os.pread(fd, 32, 0).decode(errors="replace").strip() or "unknown"
                os.close(fd)
                raise BusyError(f"{self.path} is held by process {holder}", hint=self._hint) from err
            if _is_at(fd, self.path):
                self._fd = fd
            else:  # its last holder removed the file between our open and our flock
                os.close(fd)
        with contextlib.suppress(OSError):  # the PID is informational, so a full disk must not prevent locking
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)

    def release(self) -> None:
        """Release the lock and remove its file, if it is held."""
        if self._fd is None:
            return
        # Unlink before closing: a process that opened the file earlier notices, once it has the lock, that it is stale.
        self.path.unlink(missing_ok=True)
        os.close(self._fd)
        self._fd = None

    def is_held(self) -> bool:
        """Return whether another object or process holds the lock. Raises ``StorageError`` like ``acquire``."""
        try:
            with self:
                return False
        except BusyError:
            return True

    def fileno(self) -> int:
        """Return the descriptor of the held lock, for a child process to inherit."""
        assert self._fd is not None, "not held"
        return self._fd

    def __enter__(self) -> Lock:
        self.acquire()
        return self

    def __exit__(self, *exc: object) -> None:
        self.release()


def _is_at(fd: int, path: Path) -> bool:
    """Return whether the path still refers to the open file."""
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError:
        return False


def convert_paths(instance: object, *fields: str) -> None:
    """Replace text with a ``Path`` in these fields of a frozen dataclass."""
    for field in fields:
        if isinstance(value := getattr(instance, field), str):
            object.__setattr__(instance, field, Path(value))
