"""A sequence of named byte strings, read one at a time: a task's input and output, and an envelope's object file."""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, TypeVar

from fl.system.files.file_errors import writing

_HEAD = struct.Struct(">HQ")
_Data = TypeVar("_Data", bound=bytes | memoryview)


class Writer:
    """Writes a task file atomically: it gets its final name only when it is complete.

    Args:
        path: The file, readable by its owner only.

    Raises:
        StorageError: If a write fails, here or in any method.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._part = path.with_suffix(path.suffix + ".part")
        with writing(self._part):
            self._file: BinaryIO = os.fdopen(os.open(self._part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb")

    def add(self, name: str, data: bytes | memoryview) -> None:
        """Append an entry."""
        with writing(self._part):
            self._file.writelines(encode(name, data))

    def finish(self) -> None:
        """Close the file and rename it to its final name.

        It is not synced. It must survive a process crash, but after a reboot the SuperNode has lost the task anyway.
        """
        with writing(self._part):
            self._file.close()
            self._part.rename(self._path)

    def close(self) -> None:
        """Discard the file, unless it is finished."""
        with contextlib.suppress(OSError):
            self._file.close()
        self._part.unlink(missing_ok=True)


def encode(name: str, data: _Data) -> tuple[bytes, _Data]:
    """Return the two pieces of an entry, without copying its data."""
    encoded = name.encode()
    return _HEAD.pack(len(encoded), len(data)) + encoded, data


def attachment_path(path: Path) -> Path:
    """Return the path of the attachment (model, update or masked vector) that belongs to a task file."""
    return path.with_suffix(".file")


def read(path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the entries of a task file in order.

    Raises:
        ValueError: If the file is truncated.
    """
    with path.open("rb") as file:
        file_bytes = os.fstat(file.fileno()).st_size
        while head := file.read(_HEAD.size):
            if len(head) < _HEAD.size:
                raise ValueError(f"{path} is truncated")
            name_bytes, size_bytes = _HEAD.unpack(head)
            name, data = file.read(name_bytes), file.read(min(size_bytes, file_bytes))  # the size may be untrusted
            if len(name) < name_bytes or len(data) < size_bytes:
                raise ValueError(f"{path} is truncated")
            yield name.decode(), data


def index(file: BinaryIO) -> Iterator[tuple[str, int, int]]:
    """Yield the name, offset and size of each entry of an open task file, without reading the data.

    Raises:
        ValueError: If the file is truncated.
    """
    offset, file_bytes = 0, os.fstat(file.fileno()).st_size
    while offset < file_bytes:
        if offset + _HEAD.size > file_bytes:
            raise ValueError("the file is truncated")
        name_bytes, size_bytes = _HEAD.unpack(os.pread(file.fileno(), _HEAD.size, offset))
        start = offset + _HEAD.size + name_bytes
        if start + size_bytes > file_bytes:
            raise ValueError("the file is truncated")
        yield os.pread(file.fileno(), name_bytes, offset + _HEAD.size).decode(), start, size_bytes
        offset = start + size_bytes
