"""Reads and creates the Flower messages that a site's link handles."""

from __future__ import annotations

from flwr.proto import fab_pb2, message_pb2, node_pb2, recorddict_pb2
from google.protobuf.message import DecodeError

from fl.causes import Reason
from fl.errors import RefusedError
from fl.flower.wire import messages
from fl.flower.wire.fleet import PendingMessage
from fl.link import link_pb2 as link
from fl.link.envelope import set_reason
from fl.link.files import DIGEST


def pending_message(head: bytes) -> PendingMessage:
    """Parse the header of a message for a node.

    Raises:
        RefusedError: If it is malformed, or its id is not a SHA-256 digest.
    """
    try:
        metadata = message_pb2.Message.FromString(head).metadata
    except DecodeError as err:
        raise RefusedError("the message's header is malformed") from err
    if not DIGEST.fullmatch(metadata.message_id):
        raise RefusedError("the message's id is not a SHA-256 digest")
    # Flower rejects a message without content, so add an empty RecordDict.
    complete = message_pb2.Message(metadata=metadata, content=recorddict_pb2.RecordDict()).SerializeToString()
    expires_s = metadata.created_at + metadata.ttl
    return PendingMessage(metadata.message_id, metadata.run_id, metadata.dst_node_id, expires_s, complete)


def reply_ids(head: bytes) -> tuple[str, str]:
    """Return the id of a reply, and the id of the message that it answers."""
    metadata = message_pb2.Message.FromString(head).metadata
    return str(metadata.message_id), str(metadata.reply_to_message_id)


def message_answered_by(reply_head: bytes) -> bytes:
    """Reconstruct the header of a message from that of its reply, as far as ``error_envelope`` needs it."""
    metadata = message_pb2.Message.FromString(reply_head).metadata
    metadata.message_id, metadata.reply_to_message_id = metadata.reply_to_message_id, ""
    metadata.src_node_id, metadata.dst_node_id = metadata.dst_node_id, metadata.src_node_id
    return bytes(message_pb2.Message(metadata=metadata, content=recorddict_pb2.RecordDict()).SerializeToString())


def error_envelope(head: bytes, code: int, reason: Reason) -> link.Envelope:
    """Create an error reply, without an attachment, from the header of the original message."""
    original = message_pb2.Message.FromString(head)
    original.metadata.group_id = messages.with_file(original.metadata.group_id, "")
    with messages.cached_object_ids():
        message = messages.error_reply(original.SerializeToString(), code, reason)
        parts = messages.split_message(message)
        envelope = link.Envelope(head=parts.head.SerializeToString(), objects={parts.tree.object_id: message.deflate()})
    set_reason(envelope, reason)
    return envelope


def get_fab(message: PendingMessage, digest: str) -> bytes:
    """Encode a ``get-fab`` request for the app of a message's run."""
    node = node_pb2.Node(node_id=message.node_id)
    return bytes(fab_pb2.GetFabRequest(node=node, hash_str=digest, run_id=message.run_id).SerializeToString())


def bundle_of(body: bytes) -> bytes:
    """Return the Flower App Bundle in a ``get-fab`` response."""
    return bytes(fab_pb2.GetFabResponse.FromString(body).fab.content)
