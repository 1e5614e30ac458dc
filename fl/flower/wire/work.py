"""Identifies what a message asks for, whatever its id, run and deadline."""

from __future__ import annotations

from collections.abc import Mapping

from flwr.supercore.inflatable.inflatable_object import get_object_children_ids_from_object_content

from fl.flower.wire import messages


def work_of(head: bytes, message_id: str, objects: Mapping[str, bytes]) -> tuple[str, ...]:
    """Return a message's type, and the digests of its attachment and content.

    If ``objects`` lacks the message's own object, the result equals that of no other message.
    """
    try:
        content_ids = get_object_children_ids_from_object_content(objects.get(message_id, b""))
    except ValueError:
        content_ids = []
    return messages.type_of(head), messages.attachment_digest(head), *(content_ids or [message_id])
