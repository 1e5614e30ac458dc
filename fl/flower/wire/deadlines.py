"""Tells a site how long the run waits for its reply, so that it can refuse a transfer that would take longer.

A message's TTL must outlast its round, because a late reply is still recorded. The round's deadline is therefore sent
in the envelope's ``transfer``.
"""

from __future__ import annotations

from flwr.app import DEFAULT_TTL
from flwr.proto.message_pb2 import Message as MessageProto

from fl.link import link_pb2 as link


def ttl_for(deadline_s: float) -> float:
    """Return the TTL of a message whose reply is due within ``deadline_s``: at least Flower's default of 12 hours."""
    return float(max(DEFAULT_TTL, deadline_s))


def due_s(head: bytes, transfer: link.Transfer, *, received_s: float = 0.0) -> float:
    """Return the Unix time, on the centre's clock, at which a message's deadline or its TTL ends.

    A flexible deadline does not count time in a queue, so it runs from ``received_s``, which is on the same clock.
    """
    metadata = MessageProto.FromString(head).metadata
    expires_s = float(metadata.created_at + metadata.ttl)
    if not transfer.HasField("deadline_s"):
        return expires_s
    begins_s = max(metadata.created_at, received_s) if transfer.is_flexible else metadata.created_at
    return min(expires_s, float(begins_s + transfer.deadline_s))
