"""Encodes and decodes the Fleet API's requests and responses, for the link and the gateway.

The link acts as SuperLink towards its SuperNode, and the gateway acts as a SuperNode towards SuperLink, so both
directions are needed. Small bodies are parsed and validated. Object contents are streamed in chunks, after a header
that the gateway writes.
"""

from __future__ import annotations

import dataclasses
import hashlib
import weakref
from collections.abc import Mapping, Sequence, Set
from typing import Any

from flwr.proto import fab_pb2, fleet_pb2, heartbeat_pb2, message_pb2, node_pb2, recorddict_pb2, run_pb2
from google.protobuf.message import DecodeError
from google.protobuf.message import Message as Proto

from fl.errors import RefusedError
from fl.flower.wire import messages
from fl.link.framing import field_header

PREFIX = "/v1/fleet/"
"""Path prefix of all calls."""

PROTOBUF = "application/protobuf"

KIB = 1024
MIB = 1024 * KIB


@dataclasses.dataclass(frozen=True, slots=True)
class Method:
    """An allowed call: its request type, its maximum size, and whether it is safe to retry."""

    request: type[Any]
    longest_bytes: int
    repeatable: bool = True


METHODS: Mapping[str, Method] = {
    "activate-node": Method(fleet_pb2.ActivateNodeRequest, 4 * KIB),
    "deactivate-node": Method(fleet_pb2.DeactivateNodeRequest, KIB),
    "send-node-heartbeat": Method(heartbeat_pb2.SendNodeHeartbeatRequest, KIB),
    "pull-messages": Method(fleet_pb2.PullMessagesRequest, KIB, repeatable=False),
    "get-run": Method(run_pb2.GetRunRequest, KIB),
}
"""Calls with small requests and responses. Sites may not call ``register-node`` or ``unregister-node``."""

STREAMED: Mapping[str, Method] = {
    "get-fab": Method(fab_pb2.GetFabRequest, KIB),
}
"""Calls whose response is streamed."""


def parse(method: str, body: bytes, methods: Mapping[str, Method]) -> Any:
    """Parse the request of a call.

    Raises:
        RefusedError: If the call is not in ``methods``, or its body is too large or malformed.
    """
    known = methods.get(method)
    if known is None:
        raise RefusedError(f"no site may call {method[:64]!r}")
    if len(body) > known.longest_bytes:
        raise RefusedError(f"{method}: {len(body)} bytes, at most {known.longest_bytes} are accepted")
    return _read(method, known.request, body)


def _read(method: str, kind: type[Any], body: bytes) -> Any:
    request = kind()
    try:
        request.ParseFromString(body)
    except DecodeError as err:
        raise RefusedError(f"{method}: the body is not a {kind.DESCRIPTOR.name}") from err
    return request


def node_of(request: Any) -> int | None:
    """Return the node id in a request, or ``None`` for an activation, which has a public key instead."""
    if isinstance(request, fleet_pb2.ActivateNodeRequest):
        return None
    if isinstance(request, fleet_pb2.DeactivateNodeRequest):
        return int(request.node_id)
    return int(request.node.node_id)


# ---- activation, heartbeat and deactivation ----


def activate(public_key: bytes, interval_s: float) -> bytes:
    """Encode an ``activate-node`` request."""
    return _bytes(fleet_pb2.ActivateNodeRequest(public_key=public_key, heartbeat_interval=interval_s))


def activated(node_id: int) -> bytes:
    """Encode an ``activate-node`` response."""
    return _bytes(fleet_pb2.ActivateNodeResponse(node_id=node_id))


def deactivate(node_id: int) -> bytes:
    """Encode a ``deactivate-node`` request."""
    return _bytes(fleet_pb2.DeactivateNodeRequest(node_id=node_id))


def heartbeat(node_id: int, interval_s: float) -> bytes:
    """Encode a heartbeat, which keeps a node online for twice the interval."""
    return _bytes(heartbeat_pb2.SendNodeHeartbeatRequest(node=_node(node_id), heartbeat_interval=interval_s))


def heartbeat_response() -> bytes:
    """Encode a successful heartbeat response."""
    return _bytes(heartbeat_pb2.SendNodeHeartbeatResponse(success=True))


# ---- pulling a message ----


@dataclasses.dataclass(frozen=True, slots=True)
class PendingMessage:
    """A message for a node, as pulled from SuperLink."""

    message_id: str
    run_id: int
    node_id: int
    expires_s: float
    """Unix time at which the message's TTL ends."""
    head: bytes
    """The message without its content."""


NO_MESSAGES = b""
"""The empty ``pull-messages`` response."""


def pull_messages(node_id: int) -> bytes:
    """Encode a ``pull-messages`` request."""
    return _bytes(fleet_pb2.PullMessagesRequest(node=_node(node_id)))


def parse_pending_message(body: bytes) -> PendingMessage | None:
    """Return the message in a ``pull-messages`` response, if there is one."""
    answer = fleet_pb2.PullMessagesResponse.FromString(body)
    if not answer.messages_list:
        return None
    metadata = answer.messages_list[0].metadata
    # Flower rejects a message without content, so add an empty RecordDict.
    head = _bytes(message_pb2.Message(metadata=metadata, content=recorddict_pb2.RecordDict()))
    expires_s = metadata.created_at + metadata.ttl
    return PendingMessage(metadata.message_id, metadata.run_id, metadata.dst_node_id, expires_s, head)


def objects_of(body: bytes) -> tuple[Set[str], ...]:
    """Return the object ids in a ``pull-messages`` response. Messages with the same model share one set."""
    (tree,) = fleet_pb2.PullMessagesResponse.FromString(body).message_object_trees
    own, shared = {tree.object_id}, []
    for content in tree.children:
        own.add(content.object_id)
        for record in content.children:
            ids = _records.get(record.object_id)
            if ids is None:
                ids = _records[record.object_id] = frozenset(object_ids(record))
            shared.append(ids)
    return (own, *shared)


# An id hashes the object, including its children's ids, so equal ids mean equal trees. An entry is dropped with the
# last message that refers to it.
_records: weakref.WeakValueDictionary[str, frozenset[str]] = weakref.WeakValueDictionary()


def object_ids(tree: Any) -> list[str]:
    """Return the unique ids in an object tree in Flower's upload order, children first."""
    seen: dict[str, None] = {}
    stack = [(tree, iter(tree.children))]
    while stack:
        node, children = stack[-1]
        child = next(children, None)
        if child is not None:
            stack.append((child, iter(child.children)))
        else:
            seen.setdefault(node.object_id)
            stack.pop()
    return list(seen)


def pull_object(node_id: int, run_id: int, object_id: str) -> bytes:
    """Encode a ``pull-object`` request."""
    return _bytes(message_pb2.PullObjectRequest(node=_node(node_id), run_id=run_id, object_id=object_id))


NO_CONTENT_BYTES = 8
"""A ``pull-object`` response that is longer than this has content."""


def is_awaited(body: bytes) -> bool:
    """Return whether a ``pull-object`` response means that the object is registered but not uploaded yet."""
    answer = message_pb2.PullObjectResponse.FromString(body)
    return bool(answer.object_found and not answer.object_available)


def confirmed(body: bytes) -> str:
    """Return the message id in a ``confirm-message-received`` request."""
    request = _read("confirm-message-received", message_pb2.ConfirmMessageReceivedRequest, body)
    return str(request.message_object_id)


# ---- fetching the app ----


def get_run(message: PendingMessage) -> bytes:
    """Encode a ``get-run`` request for a message's run."""
    return _bytes(run_pb2.GetRunRequest(node=_node(message.node_id), run_id=message.run_id))


def app_of(body: bytes) -> str:
    """Return the app's digest from a ``get-run`` response."""
    return str(run_pb2.GetRunResponse.FromString(body).run.fab_hash)


def parse_fab_request(body: bytes) -> tuple[int, str]:
    """Return the run id and the app's digest from a ``get-fab`` request."""
    request = _read("get-fab", fab_pb2.GetFabRequest, body)
    return request.run_id, request.hash_str


def fab_digest(body: bytes) -> str:
    """Compute the SHA-256 of the bundle in a ``get-fab`` response."""
    return hashlib.sha256(fab_pb2.GetFabResponse.FromString(body).fab.content).hexdigest()


# ---- pushing a reply: its metadata first, then the missing objects ----


@dataclasses.dataclass(frozen=True, slots=True)
class ReplyHead:
    """The metadata of a reply, as announced in ``push-messages``."""

    message_id: str
    reply_to: str
    run_id: int
    src_node_id: int
    objects: tuple[str, ...] = ()
    """Ids of its objects, SHA-256 of their contents: children first, the message itself last."""


def reply(request: Any) -> ReplyHead:
    """Return the single reply that a ``push-messages`` request announces.

    Raises:
        RefusedError: If it announces none, several, or objects under another id than the message's.
    """
    if len(request.messages_list) != 1 or len(request.message_object_trees) != 1:
        raise RefusedError("push-messages: exactly one reply with its objects is accepted")
    metadata = request.messages_list[0].metadata
    if request.message_object_trees[0].object_id != metadata.message_id:
        raise RefusedError("push-messages: the objects are those of another message")
    objects = tuple(object_ids(request.message_object_trees[0]))
    if not all(len(object_id) == 64 and HEX.issuperset(object_id) for object_id in objects):
        raise RefusedError("push-messages: an object's id is not a SHA-256")
    return ReplyHead(metadata.message_id, metadata.reply_to_message_id, metadata.run_id, metadata.src_node_id, objects)


def _announced_head(announcement: bytes) -> bytes:
    """Return the header of the reply in a valid ``push-messages`` request."""
    return _bytes(fleet_pb2.PushMessagesRequest.FromString(announcement).messages_list[0])


HEX = frozenset("0123456789abcdef")


def error_reply(head: bytes, code: int, reason: str) -> tuple[bytes, str, bytes]:
    """Create an error reply on a site's behalf, from the header of the original message.

    Returns:
        The ``push-messages`` request, the reply's id, and its only object.
    """
    with messages.cached_object_ids():
        message = messages.error_reply(head, code, reason)
        parts = messages.split_message(message)
        request = fleet_pb2.PushMessagesRequest(
            node=_node(message.metadata.src_node_id),
            messages_list=[parts.head],
            message_object_trees=[parts.tree],
        )
        return _bytes(request), parts.tree.object_id, bytes(message.deflate())


def announced(body: bytes) -> tuple[str, list[str]]:
    """Return the session id and the requested object ids from a ``push-messages`` response."""
    answer = fleet_pb2.PushMessagesResponse.FromString(body)
    return str(answer.session_id), list(answer.objects_to_push)


def request_objects(message_id: str, session_id: str, objects: Sequence[str]) -> bytes:
    """Encode a ``push-messages`` response that requests objects, possibly in an existing session."""
    return _bytes(
        fleet_pb2.PushMessagesResponse(results={message_id: 0}, objects_to_push=objects, session_id=session_id)
    )


ANY_SESSION = "any"
"""Placeholder for a session id that was lost with SuperLink's response. SuperLink finds the session by object id."""


@dataclasses.dataclass(frozen=True, slots=True)
class Object:
    """An object that a site pushes."""

    run_id: int
    session_id: str
    object_id: str
    size_bytes: int


def push_head(node_id: int, head: Object) -> bytes:
    """Encode the part of a ``push-object`` request that precedes the object's content."""
    request = message_pb2.PushObjectRequest(
        node=_node(node_id), run_id=head.run_id, session_id=head.session_id, object_id=head.object_id
    )
    # Protobuf fields may be in any order, so the content goes last and can be streamed.
    return _bytes(request) + field_header(request.OBJECT_CONTENT_FIELD_NUMBER, head.size_bytes)


def pushed(body: bytes) -> tuple[str, str, bytes]:
    """Return the session id, the object id and the content from a ``push-object`` request.

    Raises:
        RefusedError: If the request is malformed, or the content does not match the id.
    """
    request = _read("push-object", message_pb2.PushObjectRequest, body)
    content = request.object_content
    if hashlib.sha256(content).hexdigest() != request.object_id:
        raise RefusedError("push-object: the content does not match the object's id")
    return request.session_id, request.object_id, content


def stored(is_stored: bool = True) -> bytes:
    """Encode a ``push-object`` response."""
    return _bytes(message_pb2.PushObjectResponse(stored=is_stored))


def was_stored(body: bytes) -> bool:
    """Return whether a ``push-object`` response reports the object as stored."""
    return bool(message_pb2.PushObjectResponse.FromString(body).stored)


def _node(node_id: int) -> Any:
    return node_pb2.Node(node_id=node_id)


def _bytes(message: Proto) -> bytes:
    return bytes(message.SerializeToString())
