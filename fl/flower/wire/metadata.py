"""Parses the header of a message for the gateway, which never deserialises a message's content."""

from __future__ import annotations

import dataclasses

from flwr.proto import message_pb2
from google.protobuf.message import DecodeError

from fl.errors import RefusedError
from fl.flower.wire import messages

NODE_UNAVAILABLE_REASON = (
    "Error: Node Unavailable — The destination node failed to report a heartbeat within 2 × its expected interval."
)
"""Flower's reason in an error reply with the code ``NODE_UNAVAILABLE``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Head:
    """The metadata of a message or a reply."""

    message_id: str
    reply_to: str
    run_id: int
    src_node_id: int
    dst_node_id: int
    message_type: str
    expires_s: float
    """Unix time at which the TTL ends."""
    attachment: str
    """The attachment's digest; empty if there is none."""


def parse(head: bytes) -> Head:
    """Parse a serialised message without content.

    Raises:
        RefusedError: If it is malformed, or has records.
    """
    try:
        message = message_pb2.Message.FromString(head)
    except DecodeError:
        raise RefusedError("the header is not a Flower message") from None
    if message.content.items:
        raise RefusedError("the header contains records")
    metadata = message.metadata
    return Head(
        message_id=metadata.message_id,
        reply_to=metadata.reply_to_message_id,
        run_id=metadata.run_id,
        src_node_id=metadata.src_node_id,
        dst_node_id=metadata.dst_node_id,
        message_type=metadata.message_type,
        expires_s=metadata.created_at + metadata.ttl,
        attachment=messages.file_named(metadata.group_id),
    )
