"""Converts between Flower messages and their objects, for the ServerApp's Grid.

Flower's own inflation trusts its input: it verifies no id, recurses as deep as the objects say, and lets a few
kilobytes of repeated references expand to any size. ``inflate_content`` is for objects that a site sent.
"""

from __future__ import annotations

import collections
import hashlib
import io
import json
from collections.abc import Callable, Iterator
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, Metadata, MetricRecord, RecordDict
from flwr.app.message import make_message
from flwr.common.serde import message_from_proto
from flwr.proto.message_pb2 import Message as MessageProto
from flwr.server.superlink.linkstate.utils import (
    create_message_error_unavailable_ins_message,
    create_message_error_unavailable_res_message,
)
from flwr.server.utils.validator import validate_message
from flwr.supercore.inflatable.inflatable_object import (
    InflatableObject,
    get_object_body,
    get_object_children_ids_from_object_content,
    get_object_type_from_object_content,
)

from fl.flower.wire.app_messages import Record
from fl.flower.wire.messages import head

MAX_INDEX_BYTES = 64 << 20
"""Maximum size of an object that only lists other objects, because parsing JSON takes many times its size in memory."""
_ARRAY_OVERHEAD_BYTES = 512
"""An upper estimate of the ids and headers of one small array, without its name and shape."""
_FLAT_RECORDS: dict[str, type[ConfigRecord | MetricRecord]] = {
    "ConfigRecord": ConfigRecord,
    "MetricRecord": MetricRecord,
}


class ReplyLostError(Exception):
    """A reply's objects are no longer available."""


class InvalidObjectError(ValueError):
    """A reply's objects are malformed or too large. The text quotes nothing from them."""


def too_large(max_bytes: int) -> InvalidObjectError:
    """Return the error for a reply that exceeds its limit."""
    return InvalidObjectError(
        f"its records exceed {max_bytes >> 20} MiB, which is gateway.reply_mib or a quarter of the centre's memory"
    )


def head_of(message: Message) -> bytes:
    """Serialise a message without its content."""
    return bytes(head(message).SerializeToString())


def parse_head(head: bytes) -> Message:
    """Deserialise a message's head into a message with an error or with empty content.

    Raises:
        InvalidObjectError: If the head is malformed.
    """
    try:
        return message_from_proto(MessageProto.FromString(head))
    except Exception as err:  # Flower's parsers raise various errors, whose text may quote the data
        raise InvalidObjectError(f"its metadata is malformed ({type(err).__name__})") from None


def replied_to(head: bytes) -> str:
    """Return the id of the message that a reply's head answers."""
    return str(MessageProto.FromString(head).metadata.reply_to_message_id)


def with_content(metadata: Metadata, content: RecordDict) -> Message:
    """Create a message with exactly this metadata."""
    return make_message(metadata, content=content)


def instruction_errors(message: Message) -> list[str]:
    """Return the reasons for which SuperLink would refuse a ServerApp's message that has its id."""
    return validate_message(message, is_reply_message=False)


def message_unavailable(message_id: str, run_id: int) -> Message:
    """Create SuperLink's error reply for a message that has expired or is unknown."""
    return create_message_error_unavailable_ins_message(message_id, run_id)


def reply_expired(metadata: Metadata) -> Message:
    """Create SuperLink's error reply for the message with this metadata, whose reply has expired."""
    return create_message_error_unavailable_res_message(metadata, "msg_unavail")


def undeliverable(metadata: Metadata, error: Error | None = None) -> Message:
    """Create an error reply from SuperLink to the message with this metadata; by default, the node is unavailable."""
    reply = create_message_error_unavailable_res_message(metadata, "node_unavail")
    if error is not None:
        reply = make_message(reply.metadata, error=error)
        vars(reply.metadata)["_message_id"] = reply.object_id
    return reply


def estimated_bytes(record: Record) -> int:
    """Return about how large a record's objects are, without serialising any array."""
    if isinstance(record, ArrayRecord):
        return sum(len(array.data) + len(name) + _ARRAY_OVERHEAD_BYTES for name, array in record.items())
    return len(record.deflate())


def deflate_all(object_id: str, root: InflatableObject, seen: set[str]) -> Iterator[tuple[str, bytes]]:
    """Yield an object and its descendants, children first, except those in ``seen``, to which they are added.

    Unlike ``get_all_nested_objects``, it takes the ids of chunks from their array's cache instead of hashing them.
    """
    if object_id not in seen:
        seen.add(object_id)
        for child_id, child in (root.children or {}).items():
            yield from deflate_all(child_id, child, seen)
        yield object_id, root.deflate()


def inflate_content(message_id: str, read: Callable[[str], bytes], max_bytes: int) -> RecordDict:
    """Build a message's records from untrusted objects, holding one array chunk at a time besides the result.

    Args:
        message_id: The id of the message's own object.
        read: Returns the content of an object, or raises ``KeyError``.
        max_bytes: The limit on the records' size, in which an object counts once for each reference to it.

    Raises:
        InvalidObjectError: If an object is missing, does not match its id or is malformed, or the limit is exceeded.
        OSError, ReplyLostError: If ``read`` raises it.
    """
    try:
        return _Inflater(read, max_bytes).content(message_id)
    except (InvalidObjectError, OSError, ReplyLostError):
        raise
    except Exception as err:  # Flower's parsers raise various errors, whose text may quote the data
        raise InvalidObjectError(f"its objects are incomplete or malformed ({type(err).__name__})") from None


class _Inflater:
    """Follows the fixed nesting of Flower's objects: message, record dictionary, record, array, chunk."""

    def __init__(self, read: Callable[[str], bytes], max_bytes: int) -> None:
        self._read, self._max_bytes, self._total_bytes = read, max_bytes, 0
        self._built: dict[tuple[str, str], tuple[Any, int]] = {}

    def content(self, message_id: str) -> RecordDict:
        message = self._verified(message_id)
        get_object_body(message, Message)
        (records_id,) = get_object_children_ids_from_object_content(message)
        names = self._parse(self._verified(records_id), RecordDict)
        return RecordDict({name: self._once(self._record, record_id) for name, record_id in names.items()})

    def _record(self, object_id: str) -> Record:
        content = self._verified(object_id)
        if record_type := _FLAT_RECORDS.get(get_object_type_from_object_content(content)):
            return record_type.inflate(content)
        names = self._parse(content, ArrayRecord)
        return ArrayRecord({name: self._once(self._array, array_id) for name, array_id in names.items()})

    def _array(self, object_id: str) -> Array:
        content = self._verified(object_id)
        facts, chunk_ids = self._parse(content, Array), get_object_children_ids_from_object_content(content)
        shape = tuple(facts["shape"])
        if not (type(facts["dtype"]) is type(facts["stype"]) is str and all(type(size) is int for size in shape)):
            raise InvalidObjectError("an array has an invalid type or shape")
        data = io.BytesIO()  # ``getvalue`` does not copy it
        uncounted = collections.Counter(chunk_ids[position] for position in facts["arraychunk_ids"])
        chunk_id, chunk = None, b""
        for position in facts["arraychunk_ids"]:
            if chunk_ids[position] != chunk_id:
                chunk_id = chunk_ids[position]
                chunk = self._verified(chunk_id, uncounted.pop(chunk_id, 0))  # refuses before it is repeated
            if not chunk.startswith(b"ArrayChunk "):
                raise InvalidObjectError("an array's data is not a chunk")
            data.write(memoryview(chunk)[chunk.index(b"\0") + 1 :])
        return Array(facts["dtype"], shape, facts["stype"], data.getvalue())

    def _once(self, build: Callable[[str], Any], object_id: str) -> Any:
        """Build an object only once, as Flower does, but count its size for each reference."""
        key = (build.__name__, object_id)
        if key in self._built:
            self._count(self._built[key][1])
        else:
            before_bytes = self._total_bytes
            self._built[key] = (build(object_id), self._total_bytes - before_bytes)
        return self._built[key][0]

    def _parse(self, content: bytes, object_type: type[InflatableObject]) -> Any:
        if len(content) > MAX_INDEX_BYTES:
            raise InvalidObjectError(f"a list of its records or arrays exceeds {MAX_INDEX_BYTES >> 20} MiB")
        return json.loads(get_object_body(content, object_type))

    def _verified(self, object_id: str, references: int = 1) -> bytes:
        content = self._read(object_id)
        self._count(references * max(len(content), _ARRAY_OVERHEAD_BYTES))  # the minimum bounds the number of reads
        if hashlib.sha256(content).hexdigest() != object_id:
            raise InvalidObjectError("an object does not match its id")
        return content

    def _count(self, size_bytes: int) -> None:
        self._total_bytes += size_bytes
        if self._total_bytes > self._max_bytes:
            raise too_large(self._max_bytes)
