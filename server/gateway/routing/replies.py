"""Validate a reply against its message, and store its inline files. Used by ``router``.

The ServerApp verifies the objects in an object file when it reads them.
"""

from __future__ import annotations

import hashlib

from fl.errors import RefusedError
from fl.flower.wire.metadata import Head
from fl.link import link_pb2 as link
from fl.link.envelope import INLINE_FILE_BYTES, INLINE_OBJECT_BYTES, reason_in, set_reason
from fl.link.files import DIGEST
from fl.system.files.digests import content_digest
from fl.system.files.hashes import algorithm_of
from server.gateway.files import Files
from server.gateway.routing.mailboxes import DirectMessage
from server.settings.gateway import MIB

MAX_HEAD_BYTES = MIB
"""Maximum size of a reply's header, which includes the reason of an error."""
MAX_ORIGIN_CHARS = 64


def accept(message: DirectMessage, head: Head, reply: link.Envelope, files: Files) -> link.Envelope:
    """Return a reply as the ServerApp receives it, with all its files in the run's directory.

    Raises:
        RefusedError: If the reply is invalid.
        StorageError: If a file cannot be written.
    """
    _check_head(message.head, head)
    _check_objects(reply)
    named = _store_files(message, head, reply, files)
    files.discard(message, keep=named)
    accepted = link.Envelope(head=reply.head, objects=reply.objects)  # a copy, without any unknown fields
    set_reason(accepted, reason_in(reply))
    if reply.HasField("app_state"):
        stated = reply.app_state
        accepted.app_state.CopyFrom(link.AppState(origin=stated.origin[:MAX_ORIGIN_CHARS], is_empty=stated.is_empty))
    if reply.object_file.digest:
        accepted.object_file.digest = reply.object_file.digest
        accepted.object_file.size_bytes = reply.object_file.size_bytes
    return accepted


def _check_head(message: Head, reply: Head) -> None:
    if reply.src_node_id != message.dst_node_id:
        raise RefusedError(f"the reply names node {reply.src_node_id} as its source, not {message.dst_node_id}")
    if reply.dst_node_id != message.src_node_id:
        raise RefusedError(f"the reply is addressed to node {reply.dst_node_id}, not to the ServerApp")
    if reply.run_id != message.run_id:
        raise RefusedError(f"the reply is for run {reply.run_id}, but the message is from run {message.run_id}")
    if reply.message_type != message.message_type:
        raise RefusedError(f"the reply's type is not {message.message_type!r}, the type of the message")
    if not DIGEST.fullmatch(reply.message_id):
        raise RefusedError("the reply's ID is not a SHA-256")


def _check_objects(reply: link.Envelope) -> None:
    if len(reply.head) > MAX_HEAD_BYTES:
        raise RefusedError(f"the reply's header has {len(reply.head)} bytes; the limit is {MAX_HEAD_BYTES}")
    size_bytes = 0
    for object_id, content in reply.objects.items():
        if (size_bytes := size_bytes + len(object_id) + len(content)) > INLINE_OBJECT_BYTES:
            raise RefusedError(f"the reply's inline objects exceed the limit of {INLINE_OBJECT_BYTES} bytes")
        if hashlib.sha256(content).hexdigest() != object_id:
            raise RefusedError("an object of the reply does not match its ID")


def _store_files(message: DirectMessage, head: Head, reply: link.Envelope, files: Files) -> set[str]:
    """Write the inline files, check that the others were uploaded, and return the digests of all."""
    object_file = reply.object_file.digest
    if object_file and not DIGEST.fullmatch(object_file):
        raise RefusedError("the digest of the reply's object file is not a SHA-256")
    named = {head.attachment, object_file} - {""}
    for digest, content in reply.files.items():
        if digest not in named:
            raise RefusedError("the reply contains a file that it does not name")
        if len(content) > INLINE_FILE_BYTES:
            raise RefusedError(f"an inline file has {len(content)} bytes; the limit is {INLINE_FILE_BYTES}")
        if content_digest(content, algorithm_of(digest)) != digest:
            raise RefusedError(f"inline file {digest[:16]} does not match its digest")
        files.write_inline(message, digest, content)
    total_bytes = 0
    for digest in named:
        size_bytes = files.uploaded_bytes(message, digest)
        if size_bytes is None:
            if digest == message.head.attachment != object_file:
                continue  # Flower copies the message's group_id, which names the model, into a reply such as an error
            raise RefusedError(f"file {digest[:16]} of the reply was not uploaded")
        if digest == object_file and size_bytes != reply.object_file.size_bytes:
            raise RefusedError(f"the object file has {size_bytes} bytes, not {reply.object_file.size_bytes}")
        total_bytes += size_bytes
    if total_bytes > files.most_bytes:
        raise RefusedError(f"the reply exceeds the limit of {files.most_bytes // MIB} MiB")
    return named
