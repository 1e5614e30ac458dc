"""Helpers for Flower messages: sender identity, serialisation into objects, attachments and error codes."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from flwr.app import ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.app.message import make_message
from flwr.common.constant import ErrorCode
from flwr.common.serde import (
    context_from_proto,
    context_to_proto,
    message_from_proto,
    message_to_proto,
    user_config_from_proto,
    user_config_to_proto,
)
from flwr.proto.message_pb2 import Context as ContextProto
from flwr.proto.message_pb2 import Message as MessageProto
from flwr.proto.message_pb2 import ObjectTree
from flwr.supercore.inflatable.inflatable_object import (
    InflatableObject,
    get_object_body,
    get_object_children_ids_from_object_content,
    no_object_id_recompute,
)
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents
from flwr.supercore.task_identity import TaskIdentity

from fl.causes import Reason

FAILURES: Mapping[int, str] = {
    ErrorCode.LOAD_CLIENT_APP_EXCEPTION: "app_not_loaded",
    ErrorCode.CLIENT_APP_RAISED_EXCEPTION: "task_failed",
    ErrorCode.MESSAGE_UNAVAILABLE: "message_lost",
    ErrorCode.REPLY_MESSAGE_UNAVAILABLE: "reply_lost",
    ErrorCode.NODE_UNAVAILABLE: "site_lost",
    ErrorCode.MOD_FAILED_PRECONDITION: "refused",
    ErrorCode.INVALID_FAB: "app_invalid",
    ErrorCode.CLIENT_APP_CRASHED: "task_crashed",
}
"""Maps Flower's error codes to the failure codes in the journal."""

NOT_LOADED, RAISED = ErrorCode.LOAD_CLIENT_APP_EXCEPTION, ErrorCode.CLIENT_APP_RAISED_EXCEPTION
REFUSED, INVALID, CRASHED = ErrorCode.MOD_FAILED_PRECONDITION, ErrorCode.INVALID_FAB, ErrorCode.CLIENT_APP_CRASHED
UNAVAILABLE, REPLY_UNAVAILABLE = ErrorCode.MESSAGE_UNAVAILABLE, ErrorCode.REPLY_MESSAGE_UNAVAILABLE
NODE_UNAVAILABLE = ErrorCode.NODE_UNAVAILABLE

_PARTS = ("run_id", "task_id", "node_id")

_FILE = re.compile(r"(?s)(.*?)(?: blake3:([0-9a-f]{64}))? file ([0-9a-f]{64})")
"""A ``group_id`` with an attachment's digest. Flower forwards it unchanged, in the message's metadata.

The last word is the digest. It is a BLAKE3 if the word before repeats it. Sites store replies with this text.
"""


def identify(run_id: int, task_id: int, node_id: int) -> None:
    """Set the identity with which ``Message(…)`` creates messages in this process."""
    TaskIdentity.run_id, TaskIdentity.task_id, TaskIdentity.node_id = run_id, task_id, node_id


def ensure_identity() -> None:
    """Set any unset parts of the identity to 0, so that a process that Flower did not start can create messages."""
    for part in _PARTS:
        try:
            getattr(TaskIdentity, part)
        except RuntimeError:
            setattr(TaskIdentity, part, 0)


@contextlib.contextmanager
def identity(run_id: int, node_id: int) -> Iterator[None]:
    """Set the message identity for the duration of the context."""
    previous = [getattr(TaskIdentity, f"_{part}") for part in _PARTS]
    identify(run_id, 1, node_id)
    try:
        yield
    finally:
        for part, value in zip(_PARTS, previous, strict=True):
            setattr(TaskIdentity, f"_{part}", value)


def set_id(message: Message, message_id: str) -> None:
    """Give a message its id, as Flower does when it sends or receives one."""
    vars(message.metadata)["_message_id"] = message_id


@dataclasses.dataclass(frozen=True, slots=True)
class Parts:
    """A message in wire format: a header and content-addressed objects."""

    head: MessageProto
    """The message without its content."""

    tree: ObjectTree
    """Ids of its objects; the message itself is the root."""

    objects: Mapping[str, InflatableObject]
    """Its objects by id, children before parents."""


def split_message(message: Message) -> Parts:
    """Assign a message its id and split it into objects. Use ``cached_object_ids`` to hash each object only once."""
    set_id(message, message.object_id)
    objects: dict[str, InflatableObject] = {}
    tree = _collect(message.metadata.message_id, message, objects)
    return Parts(head(message), tree, objects)


def _collect(object_id: str, root: InflatableObject, objects: dict[str, InflatableObject]) -> ObjectTree:
    """Add an object and its descendants to ``objects``, children first, and return the tree of their ids."""
    children = [_collect(child.object_id, child, objects) for child in (root.children or {}).values()]
    objects[object_id] = root
    return ObjectTree(object_id=object_id, children=children)


def head(message: Message) -> MessageProto:
    return message_to_proto(message if message.has_error() else make_message(message.metadata, content=RecordDict()))


cached_object_ids = no_object_id_recompute
"""A context in which messages must not change, so that object ids are cached instead of recomputed."""


def assemble_message(message_id: str, contents: dict[str, bytes]) -> Message:
    """Reassemble a message from its objects, which are keyed by id."""
    message = inflate_object_from_contents(message_id, contents)
    assert isinstance(message, Message)
    set_id(message, message_id)  # the id is the objects' hash, so it is not stored in them
    return message


def with_file(group: str, digest: str) -> str:
    """Set the attachment's digest in a ``group_id``, or remove it if ``digest`` is empty."""
    found = _FILE.fullmatch(group)
    group = found[1] if found else group
    if digest.startswith("blake3:"):
        return f"{group} {digest} file {digest.removeprefix('blake3:')}"
    return f"{group} file {digest}" if digest else group


def round_of(head: bytes) -> int | None:
    """Return the round from a message's header: the number with which its ``group_id`` starts, if there is one."""
    found = re.match(r"[0-9]{1,9}(?= |$)", str(MessageProto.FromString(head).metadata.group_id))
    return int(found[0]) if found else None


def type_of(head: bytes) -> str:
    """Return the message type from a message's header."""
    return str(MessageProto.FromString(head).metadata.message_type)


def file_named(group: str) -> str:
    """Return the attachment's digest from a ``group_id``; empty if there is none."""
    found = _FILE.fullmatch(group)
    if found is None:
        return ""
    return f"blake3:{found[3]}" if found[2] == found[3] else found[3]


def attachment_digest(head: bytes) -> str:
    """Return the attachment's digest from a message's header; empty if there is none."""
    return file_named(str(MessageProto.FromString(head).metadata.group_id))


def id_of(tree: bytes) -> str:
    """Return a message's id from its serialised object tree."""
    return str(ObjectTree.FromString(tree).object_id)


class _DetailedError(Error):
    """Carries a reason's facts within one process, through code that handles only Flower's messages."""

    __slots__ = ("detailed",)

    def __init__(self, code: int, reason: Reason) -> None:
        super().__init__(code, reason.text)
        self.detailed = reason

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Error) and vars(self) == vars(other)

    def __repr__(self) -> str:
        return repr(Error(self.code, self.reason))  # an app may print it


def make_error(code: int, reason: Reason) -> Error:
    """Create an error that ``reason_of`` turns into this reason again. Flower serialises only its code and text."""
    return _DetailedError(code, reason) if reason.details() else Error(code, reason.text)


def reason_of(error: Error) -> Reason:
    """Return an error's reason. Only a refusal has a retry time."""
    if not isinstance(error, _DetailedError):
        return Reason(str(error.reason or ""))
    return error.detailed if error.code == REFUSED else dataclasses.replace(error.detailed, until_s=None)


def with_reason(reply: Message, reason: Reason) -> Message:
    """Return an error reply with the facts that were sent or stored beside it."""
    return make_message(reply.metadata, error=make_error(reply.error.code, reason))


def error_reply(head: bytes, code: int, reason: Reason) -> Message:
    """Create an error reply from the header of the original message."""
    return Message(make_error(code, reason), reply_to=message_from_proto(MessageProto.FromString(head)))


def empty_reply(head: bytes) -> Message:
    """Create a reply without content from the header of the original message."""
    return Message(RecordDict(), reply_to=message_from_proto(MessageProto.FromString(head)))


def context_to_bytes(context: Context) -> bytes:
    """Serialise a ``Context`` in Flower's format."""
    return bytes(context_to_proto(context).SerializeToString())


def context_from_bytes(content: bytes) -> Context:
    """Deserialise a ``Context``."""
    return context_from_proto(ContextProto.FromString(content))


def records_to_bytes(records: RecordDict) -> bytes:
    """Serialise a ``RecordDict`` in Flower's format."""
    return context_to_bytes(Context(run_id=0, node_id=0, node_config={}, state=records, run_config={}))


def records_from_bytes(content: bytes) -> RecordDict:
    """Deserialise the result of ``records_to_bytes``."""
    return context_from_bytes(content).state


def configs_of(context: bytes) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the run config and the node config of a serialised ``Context``, without deserialising its state."""
    parsed = ContextProto.FromString(context)
    return dict(user_config_from_proto(parsed.run_config)), dict(user_config_from_proto(parsed.node_config))


def with_node_config(context: bytes, node_config: Mapping[str, Any]) -> bytes:
    """Replace the node config of a serialised ``Context``."""
    parsed = ContextProto.FromString(context)
    parsed.node_config.clear()
    for key, value in user_config_to_proto(dict(node_config)).items():
        parsed.node_config[key].CopyFrom(value)
    return bytes(parsed.SerializeToString())


def holds_config(content: bytes) -> bool:
    """Return whether a message's object may be needed by ``config_record``, as opposed to holding arrays or metrics."""
    return content.startswith((b"Message ", b"RecordDict ", b"ConfigRecord "))


def config_record(message_id: str, contents: Mapping[str, bytes], name: str) -> ConfigRecord | None:
    """Deserialise one ``ConfigRecord`` of a message from its objects; ``None`` if the message has no such record."""
    try:
        return ConfigRecord.inflate(_record_content(message_id, contents, name))
    except Exception:  # the centre may send anything, and Flower's parsers raise various errors
        return None


def metric_record(message_id: str, contents: Mapping[str, bytes], name: str) -> MetricRecord:
    """As ``config_record``, for a ``MetricRecord``; empty if there is none."""
    try:
        return MetricRecord.inflate(_record_content(message_id, contents, name))
    except Exception:  # a task may write anything
        return MetricRecord()


def _record_content(message_id: str, contents: Mapping[str, bytes], name: str) -> bytes:
    (records_id,) = get_object_children_ids_from_object_content(contents[message_id])
    return contents[json.loads(get_object_body(contents[records_id], RecordDict))[name]]


def failure_in(head: bytes) -> str:
    """Return the reason from the header of an error reply; empty for any other message."""
    message = MessageProto.FromString(head)
    return str(message.error.reason) if message.HasField("error") else ""
