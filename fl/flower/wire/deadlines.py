"""Tells a site how long the run waits for its reply, so that it can refuse a transfer that would take longer.

A message's TTL must outlast its round, because a late reply is still recorded. The round's deadline is therefore sent
in the ``group_id``.
"""

from __future__ import annotations

import math
import re

from flwr.app import DEFAULT_TTL
from flwr.proto.message_pb2 import Message as MessageProto

_DEADLINE = re.compile(r" within (\d{1,18})\b( flexible\b)?")


def ttl_for(deadline_s: float) -> float:
    """Return the TTL of a message whose reply is due within ``deadline_s``: at least Flower's default of 12 hours."""
    return float(max(DEFAULT_TTL, deadline_s))


def with_deadline(group: str, deadline_s: float) -> str:
    """Add the seconds within which the reply is due to a ``group_id``. Call before ``messages.with_sizes``."""
    return f"{group} within {math.ceil(deadline_s)}"


def due_s(head: bytes, *, received_s: float = 0.0) -> float:
    """Return the Unix time, on the centre's clock, at which a message's deadline or its TTL ends.

    A flexible deadline does not count time in a queue, so it runs from ``received_s``, which is on the same clock.
    """
    metadata = MessageProto.FromString(head).metadata
    found = _DEADLINE.search(metadata.group_id)
    expires_s = float(metadata.created_at + metadata.ttl)
    if found is None:
        return expires_s
    begins_s = max(metadata.created_at, received_s) if found[2] else metadata.created_at
    return min(expires_s, float(begins_s + int(found[1])))
