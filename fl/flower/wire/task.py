"""A task of a SuperNode, as the process that answers it knows it: apart from ``runtime``, which imports much."""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Mapping
from typing import Any

from flwr.proto.message_pb2 import Message as MessageProto
from flwr.proto.message_pb2 import ObjectTree


@dataclasses.dataclass(frozen=True, slots=True)
class Task:
    """A task that we have claimed, and the head of the message that it has to answer."""

    token: str = dataclasses.field(repr=False)
    task_id: int
    run_id: int
    node_id: int
    is_client: bool
    """Whether it is for a ClientApp, and not for an agent."""
    digest: str
    """SHA-256 of the app's bundle, as SuperLink gave it."""
    message: bytes = dataclasses.field(default=b"", repr=False)
    """The message without its content, as Flower writes it."""
    tree: bytes = dataclasses.field(default=b"", repr=False)
    """Ids of its pieces."""

    @property
    def message_id(self) -> str:
        """The message's id; empty before the SuperNode has told it."""
        return str(ObjectTree.FromString(self.tree).object_id)

    @property
    def kind(self) -> str:
        """``train``, ``evaluate`` or ``query``, and perhaps an action after a dot."""
        return str(MessageProto.FromString(self.message).metadata.message_type)

    def as_json(self) -> dict[str, Any]:
        """For the record of the task in hand."""
        facts = {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}
        return facts | {key: base64.b64encode(facts[key]).decode() for key in ("message", "tree")}

    @classmethod
    def from_json(cls, facts: Mapping[str, Any]) -> Task:
        """The reverse of ``as_json``."""
        return cls(**{**facts, **{key: base64.b64decode(facts[key]) for key in ("message", "tree")}})
