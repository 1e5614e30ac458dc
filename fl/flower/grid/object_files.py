"""Packs a ServerApp's messages into envelopes, and manages their object files in the run's directory.

A message's small records are inline, and its large records are in an object file. Messages with the same large records
share one file, so a model for many sites is written once. No file contains anything that one of its recipients was not
sent.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from flwr.app import Message

from fl.flower.wire import objects
from fl.link import link_pb2 as link
from fl.link import task_file
from fl.link.envelope import INLINE_OBJECT_BYTES, ObjectFile, write_objects
from fl.system.files.file_errors import writing

MAX_OBJECTS = 1_000_000
"""Maximum number of objects in a reply's object file."""


@dataclasses.dataclass(slots=True, eq=False)
class SharedFile:
    """An object file, and the number of unanswered messages that name it."""

    record_ids: tuple[str, ...]
    file: ObjectFile
    users: int = 0


class ObjectFiles:
    """The object files of a run's messages. Not thread-safe.

    The most recently used file stays after its last reply, because the next messages often carry the same model.
    """

    def __init__(self) -> None:
        self._files: dict[tuple[str, ...], SharedFile] = {}
        self._spare: SharedFile | None = None

    def pack(self, message: Message, directory: Path, sizes: dict[str, int]) -> tuple[link.Envelope, SharedFile | None]:
        """Pack a message that has its id, within ``cached_object_ids``. The caller must ``release`` the file.

        Args:
            message: The message.
            directory: The run's directory.
            sizes: A cache of the records' sizes by id, for messages that share records.

        Raises:
            StorageError: If the write fails.
        """
        envelope = link.Envelope(head=objects.head_of(message))
        records: Mapping[str, Any] = message.content.children if message.has_content() else {}
        for record_id in records.keys() - sizes.keys():
            sizes[record_id] = objects.estimated_bytes(records[record_id])
        seen = set(records)
        parents = list(objects.deflate_all(message.metadata.message_id, message, seen))
        left_bytes = INLINE_OBJECT_BYTES - _size(parents)
        if left_bytes < 0:  # hundreds of records
            return envelope, self._attach(envelope, {message.metadata.message_id: message}, directory)
        large = {}
        for record_id in sorted(records, key=sizes.__getitem__):
            is_small = sizes[record_id] <= left_bytes
            pieces = list(objects.deflate_all(record_id, records[record_id], set())) if is_small else []
            if is_small and _size(pieces) <= left_bytes:
                left_bytes -= _size(pieces)
                envelope.objects.update(pieces)
            else:
                large[record_id] = records[record_id]
        envelope.objects.update(parents)
        return envelope, self._attach(envelope, large, directory) if large else None

    def acquire(self, records: Mapping[str, Any], directory: Path) -> SharedFile:
        """Return the file with these records, which are keyed by id, and write it unless it exists."""
        record_ids = tuple(sorted(records))
        shared = self._files.get(record_ids)
        if shared is None:
            self._replace_spare(None)
            with writing(directory):
                directory.mkdir(mode=0o700, exist_ok=True)
            seen: set[str] = set()
            pieces = (piece for key in record_ids for piece in objects.deflate_all(key, records[key], seen))
            file = write_objects(pieces, lambda digest: directory / (digest or "unnamed"))
            shared = self._files[record_ids] = SharedFile(record_ids, file)
        elif shared is self._spare:
            self._spare = None
        shared.users += 1
        return shared

    def release(self, shared: SharedFile) -> None:
        """Record that a message no longer needs a file."""
        shared.users -= 1
        if not shared.users:
            self._replace_spare(shared)

    def close(self) -> None:
        """Delete all files."""
        for shared in self._files.values():
            remove(shared.file.path)
        self._files, self._spare = {}, None

    def _attach(self, envelope: link.Envelope, records: Mapping[str, Any], directory: Path) -> SharedFile:
        shared = self.acquire(records, directory)
        envelope.object_file.CopyFrom(shared.file.reference)
        return shared

    def _replace_spare(self, shared: SharedFile | None) -> None:
        if self._spare is not None and self._files.pop(self._spare.record_ids, None) is not None:
            remove(self._spare.file.path)
        self._spare = shared


@contextlib.contextmanager
def open_objects(envelope: link.Envelope, path: Path | None, max_bytes: int) -> Iterator[Callable[[str], bytes]]:
    """Yield a function that reads one object of an envelope, whose object file, if any, is at ``path``.

    Raises:
        OSError: If the file cannot be read.
        InvalidObjectError: If it is malformed, or an object exceeds ``max_bytes``.
    """
    inline = dict(envelope.objects)
    if path is None:
        yield inline.__getitem__
        return
    with path.open("rb", buffering=0) as file:
        places: dict[str, tuple[int, int]] = {}
        try:
            for number, (object_id, offset, size_bytes) in enumerate(task_file.index(file)):
                if number >= MAX_OBJECTS:
                    raise ValueError(f"more than {MAX_OBJECTS} objects")
                places[object_id] = (size_bytes, offset)
        except ValueError:
            raise objects.InvalidObjectError(
                f"its object file is malformed or has over {MAX_OBJECTS} objects"
            ) from None
        if any(size_bytes > max_bytes for size_bytes, _ in places.values()):
            raise objects.too_large(max_bytes)
        yield lambda key: inline[key] if key in inline else os.pread(file.fileno(), *places[key])


def remove(path: Path | None) -> None:
    """Delete a file if possible; the gateway deletes what is left in the run's directory."""
    if path is not None:
        with contextlib.suppress(OSError):
            path.unlink()


def _size(pieces: list[tuple[str, bytes]]) -> int:
    return sum(len(object_id) + len(content) for object_id, content in pieces)
