"""Writes and unpacks the compressed tar archives in which the centre and a site store their backups."""

from __future__ import annotations

import contextlib
import gzip
import io
import os
import shutil
import struct
import tarfile
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from fl.errors import ConfigError
from fl.system.handles import open_descriptor

_COMPRESSION_LEVEL = 3
_CHUNK_BYTES = 1 << 18
_SAMPLE_BYTES = 1 << 12
_MAX_RATIO = 0.7
"""A chunk is compressed only if a sample shrinks to this. Weights reach 0.8 to 0.93, at 30 times the cost of a copy."""
_GZIP_HEADER = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"
"""Deflate, without a name or a time; see RFC 1952."""


@contextlib.contextmanager
def packing(stream: BinaryIO) -> Iterator[tarfile.TarFile]:
    """Yield an archive that is written to a stream, which may be a pipe."""
    compressed = _Gzip(stream)
    with tarfile.open(fileobj=compressed, mode="w|", bufsize=_CHUNK_BYTES) as tar:
        tar.copybufsize = _CHUNK_BYTES  # type: ignore[attr-defined]
        yield tar
    compressed.finish()


class _Gzip(io.RawIOBase):
    """Writes gzip, and stores the chunks that hardly compress. It has one member, so that any truncation is noticed."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._checksum = 0
        self._size_bytes = 0
        stream.write(_GZIP_HEADER)

    def write(self, chunk: Any) -> int:
        sample = chunk[len(chunk) // 2 :][:_SAMPLE_BYTES]
        shrinks = len(zlib.compress(sample, 1)) <= _MAX_RATIO * len(sample)
        deflate = zlib.compressobj(_COMPRESSION_LEVEL if shrinks else 0, wbits=-zlib.MAX_WBITS)
        self._stream.write(deflate.compress(chunk) + deflate.flush(zlib.Z_SYNC_FLUSH))
        self._checksum = zlib.crc32(chunk, self._checksum)
        self._size_bytes += len(chunk)
        return len(chunk)

    def finish(self) -> None:
        """Write the last block, which is empty, and the checksum."""
        last = zlib.compress(b"", wbits=-zlib.MAX_WBITS)
        self._stream.write(last + struct.pack("<II", self._checksum, self._size_bytes % 2**32))


@contextlib.contextmanager
def unpacking(stream: BinaryIO, problem: str, *, hint: str | None = None) -> Iterator[tarfile.TarFile]:
    """Yield an archive whose members can be read once, in order. Its checksum is verified when the block ends.

    Raises:
        ConfigError: Starting with ``problem``, if the stream is not such an archive, or is damaged or incomplete.
    """
    try:
        with gzip.GzipFile(fileobj=stream, mode="rb") as content, tarfile.open(fileobj=content, mode="r|") as tar:
            yield tar
            while content.read(_CHUNK_BYTES):  # tarfile stops before gzip's checksum
                pass
    except (tarfile.TarError, gzip.BadGzipFile, EOFError, zlib.error) as err:
        raise ConfigError(f"{problem}: {err}", hint=hint) from err


def add_bytes(tar: tarfile.TarFile, name: str, data: bytes) -> None:
    """Add a private file with this content."""
    member = tarfile.TarInfo(name)
    member.size, member.mode, member.mtime = len(data), 0o600, int(time.time())
    tar.addfile(member, io.BytesIO(data))


def add_file(tar: tarfile.TarFile, name: str, file: BinaryIO, size_bytes: int) -> None:
    """Add the next bytes of an open file, with its mode and modification time."""
    status = os.fstat(file.fileno())
    member = tarfile.TarInfo(name)
    member.size, member.mode, member.mtime = size_bytes, status.st_mode & 0o777, status.st_mtime
    tar.addfile(member, file)
    _forget_members(tar)


def extract(tar: tarfile.TarFile, directory: Path, source: object, *, hint: str) -> None:
    """Unpack files, directories and internal links. Debian 12's Python 3.11.2 lacks tarfile's extraction filters.

    Args:
        tar: The archive.
        directory: The destination, as a resolved path.
        source: The archive's name in an error.
        hint: That error's hint.

    Raises:
        ConfigError: If a member is a device, or leads out of the directory.
    """
    for member in members(tar):
        extract_member(tar, member, directory, source, hint=hint)


def extract_member(
    tar: tarfile.TarFile, member: tarfile.TarInfo, directory: Path, source: object, *, hint: str
) -> None:
    """Like ``extract``, for one member."""

    def inside(path: Path) -> Path:
        if not path.resolve().is_relative_to(directory) or member.isdev():
            raise ConfigError(
                f"{source} contains {member.name!r}, which is not a file inside the state directory", hint=hint
            )
        return path

    target = inside(directory / member.name)
    (target if member.isdir() else target.parent).mkdir(mode=0o700, parents=True, exist_ok=True)
    if member.issym():
        inside(target.parent / member.linkname)
        target.symlink_to(member.linkname)
    elif member.islnk():
        target.hardlink_to(inside(directory / member.linkname))
    elif content := tar.extractfile(member):
        with content, target.open("wb") as out:
            shutil.copyfileobj(content, out)
        target.chmod(member.mode & 0o755 | 0o600)
        os.utime(target, (member.mtime, member.mtime))


def members(tar: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yield the members that were not read yet, in constant memory."""
    while member := tar.next():
        yield member
        _forget_members(tar)


def _forget_members(tar: tarfile.TarFile) -> None:
    """Drop the header that tarfile keeps of every member, so that memory does not grow with the number of files."""
    tar.members.clear()  # type: ignore[attr-defined]


def sync_tree(directory: Path) -> None:
    """Sync all files to disk, so that a power failure cannot leave a complete-looking directory of empty files."""
    for folder, _, names in os.walk(directory, topdown=False):
        for name in (*names, "."):
            with open_descriptor(Path(folder, name), os.O_RDONLY) as descriptor:
                os.fsync(descriptor)
