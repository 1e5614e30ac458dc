"""Encodes and decodes the Fleet API's requests and responses, for the link and the gateway.

The link acts as SuperLink towards its SuperNode, and the gateway acts as a SuperNode towards SuperLink, so both
directions are needed. The calls concern nodes, runs and apps; none carries a message.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from flwr.proto import fab_pb2, fleet_pb2, heartbeat_pb2, node_pb2, run_pb2
from google.protobuf.message import DecodeError
from google.protobuf.message import Message as Proto

from fl.errors import RefusedError

PREFIX = "/v1/fleet/"
"""Path prefix of all calls."""

PROTOBUF = "application/protobuf"

KIB = 1024


@dataclasses.dataclass(frozen=True, slots=True)
class Method:
    """An allowed call: its request type and its maximum size."""

    request: type[Any]
    longest_bytes: int


METHODS: Mapping[str, Method] = {
    "activate-node": Method(fleet_pb2.ActivateNodeRequest, 4 * KIB),
    "deactivate-node": Method(fleet_pb2.DeactivateNodeRequest, KIB),
    "send-node-heartbeat": Method(heartbeat_pb2.SendNodeHeartbeatRequest, KIB),
    "pull-messages": Method(fleet_pb2.PullMessagesRequest, KIB),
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
    request = known.request()
    try:
        request.ParseFromString(body)
    except DecodeError as err:
        raise RefusedError(f"{method}: the body is not a {known.request.DESCRIPTOR.name}") from err
    return request


def node_of(request: Any) -> int | None:
    """Return the node id in a request, or ``None`` for an activation, which has a public key instead."""
    if isinstance(request, fleet_pb2.ActivateNodeRequest):
        return None
    if isinstance(request, fleet_pb2.DeactivateNodeRequest):
        return int(request.node_id)
    return int(request.node.node_id)


# ---- activation, heartbeat, long poll and deactivation ----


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


NO_MESSAGES = b""
"""The empty ``pull-messages`` response."""


def pull_messages(node_id: int) -> bytes:
    """Encode a ``pull-messages`` request."""
    return _bytes(fleet_pb2.PullMessagesRequest(node=_node(node_id)))


# ---- fetching a message's run ----


@dataclasses.dataclass(frozen=True, slots=True)
class PendingMessage:
    """A message for a node, without its content."""

    message_id: str
    run_id: int
    node_id: int
    expires_s: float
    """Unix time at which the message's TTL ends."""
    head: bytes
    """Flower's serialised message, with an empty content."""


def get_run(message: PendingMessage) -> bytes:
    """Encode a ``get-run`` request for a message's run."""
    return _bytes(run_pb2.GetRunRequest(node=_node(message.node_id), run_id=message.run_id))


def app_of(body: bytes) -> str:
    """Return the app's digest from a ``get-run`` response."""
    return str(run_pb2.GetRunResponse.FromString(body).run.fab_hash)


def _node(node_id: int) -> Any:
    return node_pb2.Node(node_id=node_id)


def _bytes(message: Proto) -> bytes:
    return bytes(message.SerializeToString())
