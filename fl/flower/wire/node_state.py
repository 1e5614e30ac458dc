"""Reads and replaces the state in a serialised ``Context``, and identifies a request that is sent again."""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Callable, Collection, Mapping

from flwr.proto.message_pb2 import Context as ContextProto
from flwr.proto.message_pb2 import Message as MessageProto
from flwr.proto.recorddict_pb2 import RecordDict as RecordDictProto
from flwr.supercore.inflatable.inflatable_object import get_object_children_ids_from_object_content
from google.protobuf.message import DecodeError

from fl.flower.wire.task import Task

RecordFilter = Callable[[str, Collection[str]], bool]
"""Selects ``ConfigRecord``s by their name and their keys."""


def state_of(context: bytes, without: RecordFilter) -> bytes:
    """Return a context's serialised state without some records. An empty state is empty bytes.

    Raises:
        ValueError: If the bytes are not a context.
    """
    try:
        state = ContextProto.FromString(context).state
    except DecodeError:
        raise ValueError("not a serialised context") from None
    for position in reversed(range(len(state.items))):
        if _is_selected(state.items[position], without):
            del state.items[position]
    return bytes(state.SerializeToString(deterministic=True))


def with_state(context: bytes, state: bytes, keep: RecordFilter) -> bytes:
    """Replace a context's state with a result of ``state_of``, except for the records that ``keep`` selects."""
    parsed, replaced = ContextProto.FromString(context), RecordDictProto.FromString(state)
    replaced.items.extend(item for item in parsed.state.items if _is_selected(item, keep))
    parsed.state.CopyFrom(replaced)
    return bytes(parsed.SerializeToString())


def _is_selected(item: RecordDictProto.Item, selects: RecordFilter) -> bool:
    return item.HasField("config_record") and selects(item.key, [entry.key for entry in item.config_record.items])


def request_of(task: Task, objects: Mapping[str, bytes]) -> tuple[str, float]:
    """Return a digest of a message's creation time, type and content, and that time. A resent copy has the same.

    Args:
        task: The task.
        objects: Objects by id, with the message's own object, which lists the id of its content.
    """
    metadata = MessageProto.FromString(task.message).metadata
    content_ids: list[str] = []
    with contextlib.suppress(KeyError, ValueError):  # the task fails on such a message
        content_ids = get_object_children_ids_from_object_content(objects[task.message_id])
    identity = json.dumps([metadata.created_at, metadata.message_type, content_ids])
    return hashlib.sha256(identity.encode()).hexdigest()[:32], float(metadata.created_at)
