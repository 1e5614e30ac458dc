"""Names a run's sent base in a ``group_id``, which lets the message's site download it."""

from __future__ import annotations

import re

from flwr.proto.message_pb2 import Message as MessageProto

_BASE = re.compile(r" base ([0-9a-f]{64})\b")


def with_base(group: str, digest: str) -> str:
    """Add a base's digest to a ``group_id``. Call before ``messages.with_file``."""
    return f"{group} base {digest}"


def base_digest(head: bytes) -> str:
    """Return the base's digest from a message's header; empty if there is none."""
    match = _BASE.search(str(MessageProto.FromString(head).metadata.group_id))
    return match[1] if match else ""
