"""Packs the objects of a Flower message into an ``Envelope``, and unpacks them.

Small objects are sent in the envelope. The others go into an *object file*, a task file with one entry per object,
which is transferred like a model: by its digest, in chunks, and resumably.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import uuid
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, cast

from fl.causes import Reason
from fl.link import link_pb2 as link
from fl.link import task_file
from fl.system.files import storage_error

DIRECT_PROTOCOL = 3
"""The lowest ``protocol`` in ``Hello`` of a peer that exchanges envelopes. Any other peer is refused."""

INLINE_OBJECT_BYTES = 64 * 1024
"""Maximum total size of the objects in an envelope."""
INLINE_FILE_BYTES = 256 * 1024
"""Maximum size of a file in an envelope."""


@dataclasses.dataclass(frozen=True, slots=True)
class ObjectFile:
    """An object file that has been written."""

    path: Path
    digest: str
    size_bytes: int

    @property
    def reference(self) -> link.FileRef:
        """The value for an envelope's ``object_file``."""
        return link.FileRef(digest=self.digest, size_bytes=self.size_bytes)


def set_reason(envelope: link.Envelope, reason: Reason) -> None:
    """Add the facts of an error reply's reason to its envelope. The text is in Flower's head."""
    if details := reason.details():
        envelope.error.CopyFrom(link.ErrorDetails(**cast(dict[str, Any], details)))


def reason_in(envelope: link.Envelope, text: str = "") -> Reason:
    """Return an error reply's text with those facts in its envelope that are valid."""
    return Reason.from_site(text, {field.name: value for field, value in envelope.error.ListFields()})


def pack(
    head: bytes, objects: Iterable[tuple[str, bytes]], path_of: Callable[[str], Path]
) -> tuple[link.Envelope, ObjectFile | None]:
    """Put objects into an envelope while they fit, and the rest into an object file.

    Args:
        head: The serialised message without its content.
        objects: Ids and contents; only one is in memory at a time.
        path_of: Returns the object file's path for its digest. The directory must not depend on the digest.

    Raises:
        StorageError: If the write fails.
    """
    envelope, left_bytes, rest = link.Envelope(head=head), INLINE_OBJECT_BYTES, iter(objects)
    for object_id, content in rest:
        left_bytes -= len(object_id) + len(content)
        if left_bytes < 0:
            file = write_objects(itertools.chain([(object_id, content)], rest), path_of)
            envelope.object_file.CopyFrom(file.reference)
            return envelope, file
        envelope.objects[object_id] = content
    return envelope, None


def write_objects(objects: Iterable[tuple[str, bytes]], path_of: Callable[[str], Path]) -> ObjectFile:
    """Write an object file; see ``pack``.

    Raises:
        StorageError: If the write fails.
    """
    unnamed = path_of("").parent / f".objects-{uuid.uuid4().hex}"
    writer, hasher, size_bytes = task_file.Writer(unnamed), hashlib.sha256(), 0
    try:
        for object_id, content in objects:
            writer.add(object_id, content)
            for piece in task_file.encode(object_id, content):
                hasher.update(piece)
                size_bytes += len(piece)
        writer.finish()
    finally:
        writer.close()
    path = path_of(hasher.hexdigest())
    try:
        unnamed.rename(path)
    except OSError as err:
        unnamed.unlink(missing_ok=True)
        raise storage_error(path, err) from err
    return ObjectFile(path, hasher.hexdigest(), size_bytes)


def unpack(envelope: link.Envelope, object_file: Path | None) -> Iterator[tuple[str, bytes]]:
    """Yield the ids and contents of all objects of an envelope.

    Raises:
        OSError: If the object file cannot be read.
        ValueError: If it is truncated or missing.
    """
    yield from envelope.objects.items()
    if envelope.object_file.digest:
        if object_file is None:
            raise ValueError("the envelope's object file is missing")
        yield from task_file.read(object_file)
