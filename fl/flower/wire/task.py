"""A task, which is the execution of one message at a site, and the ids in a message's header."""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Mapping
from typing import Any

from flwr.proto.message_pb2 import Message as MessageProto


@dataclasses.dataclass(frozen=True, slots=True)
class Task:
    """A claimed task, with the header of its message."""

    task_id: int
    run_id: int
    node_id: int
    is_client: bool
    """Whether it is for a ClientApp, and not for an agent."""
    digest: str
    """SHA-256 of the app's bundle, as SuperLink gave it."""
    message: bytes = dataclasses.field(repr=False)
    """The serialised message, without its content."""

    @property
    def message_id(self) -> str:
        """The message's id."""
        return ids_of(self.message)[0]

    @property
    def kind(self) -> str:
        """The message type: ``train``, ``evaluate`` or ``query``, optionally with ``.<action>``."""
        return str(MessageProto.FromString(self.message).metadata.message_type)

    def as_json(self) -> dict[str, Any]:
        """Return the task as a JSON-serialisable dictionary."""
        facts = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        return facts | {"message": base64.b64encode(self.message).decode()}

    @classmethod
    def from_json(cls, facts: Mapping[str, Any]) -> Task:
        """Restore a task from the result of ``as_json``."""
        return cls(**{**facts, "message": base64.b64decode(facts["message"])})


def ids_of(head: bytes) -> tuple[str, int]:
    """Return the message id and the run id from a message's header."""
    metadata = MessageProto.FromString(head).metadata
    return str(metadata.message_id), int(metadata.run_id)


def replied_id(head: bytes) -> str:
    """Return the id of the message that a reply answers, from the reply's header."""
    return str(MessageProto.FromString(head).metadata.reply_to_message_id)
