"""The format of the calls that a confined ServerApp sends to its parent, with their limits.

A call is the length of a JSON header, the header, and the records or snapshot whose sizes it lists. Parsing it executes
nothing. Answers go the other way, from the trusted process, and are pickled.
"""

from __future__ import annotations

import dataclasses
import json
import struct
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import IO, Any

from flwr.app import ArrayRecord, Message, RecordDict

from fl.flower.wire.app_messages import Record, content_from_bytes, content_to_bytes

MAX_HEADER_BYTES = 16 * 1024**2
MAX_CALL_BYTES = 4 * 1024**3
"""Limit of one call's records. A model that is sent to many sites counts once."""
MAX_MESSAGES = 20_000
"""Limit of the messages in one call."""
MAX_LABEL_CHARS = 256
"""Limit of a message's type and group id, and of a record's name."""

_LENGTH = struct.Struct("<Q")


class InvalidCallError(Exception):
    """A call is malformed or over a limit."""


@dataclasses.dataclass(frozen=True, slots=True)
class Call:
    """A call that was received. Its accessors validate what they return, and raise ``InvalidCallError``."""

    header: Mapping[str, Any]
    blobs: Sequence[bytes]

    def get(self, key: str, *types: type) -> Any:
        """Return a field that has one of the given types."""
        return _typed(self.header.get(key), key, *types)

    def list_of(self, key: str, kind: type) -> list[Any]:
        """Return a field that is a list of one type."""
        if len(values := self.get(key, list)) > MAX_MESSAGES:
            raise InvalidCallError(f"it has {len(values):,} {key}, and the limit is {MAX_MESSAGES:,}")
        return [_typed(value, key, kind) for value in values]

    def blob(self) -> bytes:
        """Return the only blob."""
        if len(self.blobs) != 1:
            raise InvalidCallError("it must have one blob")
        return self.blobs[0]

    def content(self) -> RecordDict:
        """Return the records in the only blob."""
        return _content(self.blob())

    def messages(self) -> list[Message]:
        """Create new messages, so that their run, source and creation time come from this process."""
        records = [record for blob in self.blobs for record in _content(blob).values()]
        messages = []
        for fields in self.list_of("messages", dict):
            node_id, ttl = _typed(fields.get("node_id"), "node id", int), _typed(fields.get("ttl"), "TTL", float)
            if not (0 <= node_id < 2**64 and 0 < ttl < 2**40):
                raise InvalidCallError("a message's node id or TTL is out of range")
            content = RecordDict()
            for name, index in _typed(fields.get("records"), "records", dict).items():
                if not 0 <= _typed(index, "record", int) < len(records):
                    raise InvalidCallError("a message names a missing record")
                content[_label(name)] = records[index]
            try:
                message = Message(
                    content, node_id, _label(fields.get("type")), ttl=ttl, group_id=_label(fields.get("group"))
                )
            except ValueError:
                raise InvalidCallError("a message's type is invalid") from None
            messages.append(message)
        return messages


def encode_messages(messages: Iterable[Message]) -> tuple[list[dict[str, Any]], list[bytes]]:
    """Return the field ``messages`` and the blobs for ``Call.messages``. A shared record is encoded once."""
    indices: dict[Hashable, int] = {}
    blobs: list[bytes] = []

    def index(record: Record) -> int:
        key: Hashable = id(record)
        if isinstance(record, ArrayRecord):  # the legacy API wraps the same bytes in a new record for each site
            key = tuple((name, a.dtype, tuple(a.shape), a.stype, id(a.data)) for name, a in record.items())
        if key not in indices:
            indices[key] = len(blobs)
            blobs.append(content_to_bytes(RecordDict({"record": record})))
        return indices[key]

    fields = [
        {
            "node_id": message.metadata.dst_node_id,
            "type": message.metadata.message_type,
            "group": message.metadata.group_id,
            "ttl": float(message.metadata.ttl),
            "records": {name: index(record) for name, record in message.content.items()},
        }
        for message in list(messages)  # the list keeps the objects alive, and so their ids unique
    ]
    return fields, blobs


def encode(header: Mapping[str, Any], blobs: Sequence[bytes]) -> list[bytes]:
    """Return the pieces of a call."""
    text = json.dumps({**header, "sizes": [len(blob) for blob in blobs]}).encode()
    return [_LENGTH.pack(len(text)), text, *blobs]


def read(pipe: IO[bytes]) -> Call:
    """Read the next call.

    Raises:
        EOFError: If the pipe is closed before the call is complete.
        InvalidCallError: If the call is malformed or over a limit.
    """
    (length,) = _LENGTH.unpack(_read(pipe, _LENGTH.size))
    if length > MAX_HEADER_BYTES:
        raise InvalidCallError(f"its header exceeds {MAX_HEADER_BYTES:,} bytes")
    try:
        header = _typed(json.loads(_read(pipe, length)), "header", dict)
    except (ValueError, RecursionError):
        raise InvalidCallError("its header is not JSON") from None
    sizes = [_typed(size, "size", int) for size in _typed(header.get("sizes"), "sizes", list)]
    if min(sizes, default=0) < 0 or sum(sizes) > MAX_CALL_BYTES:
        raise InvalidCallError(f"its records must have between 0 and {MAX_CALL_BYTES:,} bytes")
    return Call(header, [_read(pipe, size) for size in sizes])


def _read(pipe: IO[bytes], size_bytes: int) -> bytes:
    data = pipe.read(size_bytes)
    if len(data) < size_bytes:
        raise EOFError
    return data


def _typed(value: object, name: str, *types: type) -> Any:
    if type(value) not in types:
        raise InvalidCallError(f"it has {type(value).__name__} for {name}")
    return value


def _label(value: object) -> str:
    text: str = _typed(value, "a name", str)
    if len(text) > MAX_LABEL_CHARS or not text.isprintable():
        raise InvalidCallError(
            f"a message's type, group id and record names must be printable and at most {MAX_LABEL_CHARS} characters"
        )
    return text


def _content(blob: bytes) -> RecordDict:
    try:
        return content_from_bytes(blob)
    except ValueError as err:
        raise InvalidCallError(str(err)) from None
