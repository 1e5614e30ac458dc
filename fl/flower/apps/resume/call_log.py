"""The append-only file in which ``replay`` stores a Flower app's Grid calls.

Each entry is a frame: a fixed prefix, a JSON header and a binary payload, each with a checksum. An entry is synced
before the next is written, so only the last one can be torn, and it is dropped. A bad entry that a good one follows is
damage, and is an error. Opening the file reads only the headers; a payload is verified when it is replayed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import mmap
import os
import struct
import zlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from fl.errors import JournalError
from fl.system.files import storage_error, sync_directory
from fl.system.files.file_errors import reading, writing

_MAGIC = b"flc1"
_PREFIX = struct.Struct("<4sIQII")
"""The magic, the sizes of header and payload, the payload's checksum, and the checksum of those and the header."""
_COPY_BYTES = 8 * 1024**2


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """An entry's header, and the positions of its frame and payload in the file."""

    header: dict[str, Any]
    start: int
    payload_start: int
    end: int
    payload_check: int

    @property
    def kind(self) -> str:
        """The type of the entry."""
        return str(self.header["kind"])


def frame(header: dict[str, Any], payload: Sequence[bytes], offset: int) -> list[bytes]:
    """Return the pieces of an entry. Its checksum covers its offset, so a frame inside a payload is not an entry."""
    text, check = json.dumps(header, separators=(",", ":")).encode(), 0
    for piece in payload:
        check = zlib.crc32(piece, check)
    size = sum(map(len, payload))
    return [_PREFIX.pack(_MAGIC, len(text), size, check, _header_check(offset, size, check, text)) + text, *payload]


class CallLog:
    """The file, which the first ``append`` creates. Not thread-safe.

    Args:
        path: The file.
        durable: Whether writes are synced to disk.

    Attributes:
        size: The end of the last complete entry.
    """

    def __init__(self, path: Path, *, durable: bool) -> None:
        self.path, self._durable, self.size = path, durable, 0
        self._part = path.with_name(f".{path.name}.part")

    def load(self) -> list[Entry]:
        """Return all entries, and remove what a crash has left incomplete.

        Raises:
            JournalError: If the file is damaged or unreadable.
        """
        entries: list[Entry] = []
        with reading(self.path, JournalError):
            self._part.unlink(missing_ok=True)
            if self.path.exists() and self.path.stat().st_size:
                with self.path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                    entries = self._scan(data)
        self.truncate(entries[-1].end if entries else 0)
        return entries

    def payload(self, entry: Entry) -> bytes:
        """Read an entry's payload.

        Raises:
            JournalError: If it is damaged or unreadable.
        """
        with reading(self.path, JournalError), self.path.open("rb") as file:
            file.seek(entry.payload_start)
            data = file.read(entry.end - entry.payload_start)
        if zlib.crc32(data) != entry.payload_check:
            raise self._damaged(entry.start)
        return data

    def append(self, pieces: Sequence[bytes]) -> None:
        """Append a ``frame`` for the offset ``size``.

        Raises:
            StorageError: If the write fails. The partial entry is removed.
        """
        try:
            if not self.size:
                self.path.parent.mkdir(mode=0o700, exist_ok=True)
            with _open(self.path) as file:
                file.seek(self.size)
                self._write(file, pieces)
            if self._durable and not self.size:
                sync_directory(self.path.parent)
        except OSError as err:
            with contextlib.suppress(OSError):  # otherwise ``load`` drops it
                os.truncate(self.path, self.size)
            raise storage_error(self.path, err) from err
        self.size += sum(map(len, pieces))

    def replace_from(self, offset: int, pieces: Sequence[bytes]) -> None:
        """Atomically replace all entries from an offset on with one ``frame``.

        Raises:
            StorageError: If a write fails. The file then has either all old entries or the new one.
        """
        try:
            with self.path.open("rb") as old, _open(self._part) as new:
                for position in range(0, offset, _COPY_BYTES):
                    new.write(old.read(min(_COPY_BYTES, offset - position)))
                self._write(new, pieces)
            self._part.replace(self.path)
            self.size = offset + sum(map(len, pieces))
            if self._durable:
                sync_directory(self.path.parent)
        except OSError as err:
            with contextlib.suppress(OSError):
                self._part.unlink()
            raise storage_error(self.path, err) from err

    def truncate(self, offset: int) -> None:
        """Remove all entries from an offset on.

        Raises:
            StorageError: If that fails.
        """
        with writing(self.path):
            if self.path.exists() and self.path.stat().st_size > offset:
                with _open(self.path) as file:
                    file.truncate(offset)
                    self._write(file, ())
        self.size = offset

    def _write(self, file: BinaryIO, pieces: Iterable[bytes]) -> None:
        file.writelines(pieces)
        file.flush()
        if self._durable:
            os.fsync(file.fileno())

    def _scan(self, data: mmap.mmap) -> list[Entry]:
        entries, offset = [], 0
        while (entry := _entry_at(data, offset)) is not None:
            entries.append(entry)
            offset = entry.end
        candidate = offset
        while (candidate := data.find(_MAGIC, candidate + 1)) >= 0:
            if _entry_at(data, candidate) is not None:
                raise self._damaged(offset)
        if (
            entries
            and offset == len(data)
            and zlib.crc32(data[entries[-1].payload_start :]) != entries[-1].payload_check
        ):
            entries.pop()
        return entries

    def _damaged(self, offset: int) -> JournalError:
        return JournalError(
            f"{self.path} is damaged at byte {offset}: its checksum does not match",
            hint="start a new run; a crash cannot cause this damage",
        )


def _open(path: Path) -> BinaryIO:
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb")


def _header_check(offset: int, size: int, payload_check: int, text: bytes) -> int:
    return zlib.crc32(text, zlib.crc32(struct.pack("<QQI", offset, size, payload_check)))


def _entry_at(data: mmap.mmap, offset: int) -> Entry | None:
    if offset + _PREFIX.size > len(data):
        return None
    magic, text_size, size, payload_check, check = _PREFIX.unpack_from(data, offset)
    payload_start = offset + _PREFIX.size + text_size
    if magic != _MAGIC or payload_start + size > len(data):
        return None
    text = data[offset + _PREFIX.size : payload_start]
    if _header_check(offset, size, payload_check, text) != check:
        return None
    return Entry(json.loads(text), offset, payload_start, payload_start + size, payload_check)
