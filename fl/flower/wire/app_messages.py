"""Serialise, digest and copy the messages of any Flower app.

The serialised form is the length of a JSON header, the header, and the blobs whose sizes it lists. Arrays are stored as
they are, so protobuf's 2 GiB limit does not apply to a model. Parsing executes nothing, so the bytes may be untrusted.
"""

from __future__ import annotations

import copy
import hashlib
import json
import struct
import time
from collections.abc import Iterable
from typing import Any, NamedTuple

from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.app.message import make_message
from flwr.common.serde import message_from_proto, message_to_proto
from flwr.proto.message_pb2 import Message as MessageProto
from flwr.proto.node_pb2 import NodeInfo

from fl.causes import Reason
from fl.flower.wire.messages import reason_of, with_reason
from fl.journal import upgrade

Record = ArrayRecord | ConfigRecord | MetricRecord

_LENGTH = struct.Struct("<Q")
_RECORD_TYPES: dict[str, type[ConfigRecord | MetricRecord]] = {"config": ConfigRecord, "metrics": MetricRecord}
_DIGEST = "_fedfleet_digest"
"""The attribute of an ``Array`` that caches the digest of its data, so that one model for many sites is hashed once."""
_DETAILS = "details"
"""The only record of a serialised error reply, with the facts of its reason."""


def to_bytes(message: Message) -> bytes:
    """Serialise a message with its metadata and its content or error."""
    return b"".join(to_pieces(message))


def to_pieces(message: Message) -> list[bytes]:
    """Return the pieces that ``to_bytes`` joins, without copying the arrays."""
    if message.has_error():
        details = ConfigRecord({**reason_of(message.error).details()})
        return _pieces(message_to_proto(message).SerializeToString(), RecordDict({_DETAILS: details}))
    head = message_to_proto(make_message(message.metadata, content=RecordDict()))
    return _pieces(head.SerializeToString(), message.content)


def from_bytes(data: bytes | memoryview) -> Message:
    """Deserialise a message.

    Raises:
        ValueError: If the bytes are not a serialised message.
    """
    try:
        head, content = _parse(data)
        message = message_from_proto(MessageProto.FromString(head))
        if not message.has_error():
            return make_message(message.metadata, content=content)
        text = message.error.reason or ""
        details = content.config_records.get(_DETAILS)
        return with_reason(
            message, Reason.from_site(text, upgrade.reply_reason(text).details() if details is None else details)
        )
    except Exception as err:  # Flower's parsers raise various errors, whose text may quote the data
        raise ValueError(f"not a serialised message ({type(err).__name__})") from None


def content_to_bytes(content: RecordDict) -> bytes:
    """Serialise records without a message."""
    return b"".join(_pieces(b"", content))


def content_from_bytes(data: bytes | memoryview) -> RecordDict:
    """Deserialise records.

    Raises:
        ValueError: If the bytes are not serialised records.
    """
    try:
        return _parse(data)[1]
    except Exception as err:
        raise ValueError(f"not serialised records ({type(err).__name__})") from None


def content_digest(message: Message) -> str:
    """Return the SHA-256 of a message's records, in their order, or of its error. No metadata is part of it."""
    if message.has_error():
        return _digest([message.error.code, message.error.reason or ""])
    return _digest([(name, record_digest(record)) for name, record in message.content.items()])


def record_digest(record: Record) -> str:
    """Return the SHA-256 of a record, which is the same at the centre and at the site that receives it."""
    if not isinstance(record, ArrayRecord):
        return hashlib.sha256(record.deflate()).hexdigest()
    return _digest([(key, *_describe(array), _data_digest(array)) for key, array in record.items()])


def unsent_copy(message: Message, *, own_records: bool = False) -> Message:
    """Return a copy of a message without its id.

    Args:
        message: The message.
        own_records: Copy the records too, except for the arrays' data, so that the sender may change the originals.
    """
    metadata, content = copy.copy(message.metadata), message.content
    vars(metadata)["_message_id"] = ""
    if own_records:
        content = RecordDict({name: copy_record(record) for name, record in content.items()})
    return make_message(metadata, content=content)


def resend_copy(message: Message, created_at: float) -> Message:
    """Return an unsent copy of a message with an earlier creation time, by which a site recognises a repeated request.

    The copy shares the message's content. Its TTL is extended, so that the message's whole TTL remains from now.
    """
    resent = unsent_copy(message)
    resent.metadata.created_at = created_at
    resent.metadata.ttl += max(0.0, time.time() - created_at)
    return resent


class _Hashed(NamedTuple):
    """Stands for a record while its message is hashed. It keeps the values alive, so their addresses stay unique."""

    object_id: str
    record: object


class ObjectIds:
    """Computes object ids, and hashes a record only once for all messages that share its values.

    It hashes copies, because Flower leaves memory views in a hashed array, which can then not be pickled.
    """

    def __init__(self) -> None:
        self._hashed: dict[object, _Hashed] = {}
        self._latest: dict[object, _Hashed] = {}

    def of(self, message: Message) -> str:
        """Return the object id of a message with content. No array's buffer may change between calls."""
        content, self._latest = message.content.copy(), {}
        for name, record in message.content.items():
            key = identity(record)
            if key not in self._hashed:
                owned = copy_record(record)
                self._hashed[key] = _Hashed(owned.object_id, owned)
            vars(content)["_data"][name] = self._latest[key] = self._hashed[key]
        return make_message(message.metadata, content=content).object_id

    def release(self) -> None:
        """Keep only the latest message's records, for an app that pushes its messages one by one."""
        self._hashed = dict(self._latest)


def identity(value: object) -> object:
    """Return a key that is equal for records which share all their values, and is valid while those are alive."""
    if isinstance(value, Record):
        return type(value), *((name, identity(each)) for name, each in value.items())
    if isinstance(value, Array):
        return value.dtype, tuple(value.shape), value.stype, id(value.data)
    return tuple(map(id, value)) if isinstance(value, list) else id(value)


def check_ttls(messages: Iterable[Message]) -> None:
    """Raise ``ValueError``, as Flower's Grid does, if a message's TTL is not positive."""
    for message in messages:
        if not message.metadata.ttl > 0:
            raise ValueError(f"Invalid message: its TTL is {message.metadata.ttl}")


def set_reply_to(reply: Message, message_id: str) -> None:
    """Make a reply refer to another message id: that of the original, if it answers a resent copy."""
    vars(reply.metadata)["_reply_to_message_id"] = message_id


def error_for(message: Message, message_id: str, code: int, reason: str) -> Message:
    """Create the error reply to a message that could not be sent, which the app knows by ``message_id``."""
    reply = Message(Error(code=code, reason=reason), reply_to=message)
    set_reply_to(reply, message_id)
    return reply


def node_to_bytes(node: NodeInfo) -> bytes:
    """Serialise one node of ``Grid.get_nodes``."""
    return bytes(node.SerializeToString(deterministic=True))


def node_from_bytes(data: bytes) -> NodeInfo:
    """Deserialise one node of ``Grid.get_nodes``."""
    return NodeInfo.FromString(data)


def copy_record(record: Any) -> Any:
    """Copy only the mutable parts, so that the copy has the record's ``identity``."""
    return type(record)({key: copy.copy(it) if isinstance(it, Array | list) else it for key, it in record.items()})


def _digest(description: Iterable[Any]) -> str:
    return hashlib.sha256(json.dumps(description).encode()).hexdigest()


def _describe(array: Array) -> tuple[str, list[int], str]:
    return array.dtype, [int(size) for size in array.shape], array.stype


def _data_digest(array: Array) -> str:
    data, digest = vars(array).get(_DIGEST, (None, ""))
    if data is not array.data:
        digest = hashlib.sha256(array.data).hexdigest()
        if isinstance(array.data, bytes):  # any other buffer can change
            vars(array)[_DIGEST] = (array.data, digest)
    return str(digest)


def _pieces(head: bytes, content: RecordDict) -> list[bytes]:
    blobs = [head]
    records: list[tuple[str, str, Any]] = []
    for name, record in content.items():
        if isinstance(record, ArrayRecord):
            records.append((name, "arrays", [(key, *_describe(array)) for key, array in record.items()]))
            blobs += [bytes(array.data) for array in record.values()]
        else:
            records.append((name, "config" if isinstance(record, ConfigRecord) else "metrics", None))
            blobs.append(record.deflate())
    header = json.dumps({"records": records, "sizes": [len(blob) for blob in blobs]}).encode()
    return [_LENGTH.pack(len(header)), header, *blobs]


def _parse(data: bytes | memoryview) -> tuple[bytes, RecordDict]:
    view = memoryview(data)
    offset = _LENGTH.size + _LENGTH.unpack_from(view)[0]
    header = json.loads(bytes(view[_LENGTH.size : offset]))
    sizes = header["sizes"]
    if any(type(size) is not int or size < 0 for size in sizes) or offset + sum(sizes) != len(view):
        raise ValueError("the sizes do not match the data")
    parts = []
    for size in sizes:
        parts.append(bytes(view[offset : offset + size]))
        offset += size
    blobs = iter(parts)
    head, content = next(blobs), RecordDict()
    for name, kind, arrays in header["records"]:
        if kind == "arrays":
            record = ArrayRecord()
            for key, dtype, shape, stype in arrays:
                record[key] = Array(dtype, tuple(shape), stype, next(blobs))
            content[name] = record
        else:
            content[name] = _RECORD_TYPES[kind].inflate(next(blobs))
    return head, content
