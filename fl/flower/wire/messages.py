"""Flower's messages: who sends them, how they are numbered, in which pieces they travel, what their errors mean."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import math
import re
from collections.abc import Iterator, Mapping

from flwr.app import Context, Error, Message
from flwr.app.message import remove_content_from_message
from flwr.common.constant import ErrorCode
from flwr.common.serde import context_from_proto, context_to_proto, message_from_proto, message_to_proto
from flwr.proto.message_pb2 import Context as ContextProto
from flwr.proto.message_pb2 import Message as MessageProto
from flwr.proto.message_pb2 import ObjectTree
from flwr.supercore.inflatable.inflatable_object import (
    InflatableObject,
    get_all_nested_objects,
    get_object_tree,
    no_object_id_recompute,
)
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents
from flwr.supercore.task_identity import TaskIdentity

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
"""Flower's codes of error replies, and the word for each in the journal."""

NOT_LOADED, RAISED = ErrorCode.LOAD_CLIENT_APP_EXCEPTION, ErrorCode.CLIENT_APP_RAISED_EXCEPTION
REFUSED, INVALID, CRASHED = ErrorCode.MOD_FAILED_PRECONDITION, ErrorCode.INVALID_FAB, ErrorCode.CLIENT_APP_CRASHED
UNAVAILABLE, REPLY_UNAVAILABLE = ErrorCode.MESSAGE_UNAVAILABLE, ErrorCode.REPLY_MESSAGE_UNAVAILABLE

_PARTS = ("run_id", "task_id", "node_id")

_FILE = re.compile(r"(?s)(.*) file ([0-9a-f]{64})")
"""A group's name with that of a file: Flower passes it on as it is, and it stands in a message's head."""

_SIZES = re.compile(r" bytes (\d{1,18}) (\d{1,18})\b")

_AGAIN = re.compile(r" \[again from (\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ)\]$")
"""What ends the reason of a refusal that is for now: Flower's errors have a code and a text, and nothing else."""


def for_now(reason: str, until_s: float | None) -> str:
    """The reason of a refusal, with the moment from which on it no longer holds, in seconds since 1970."""
    if until_s is None:
        return reason
    return (
        f"{reason} [again from {datetime.datetime.fromtimestamp(math.ceil(until_s), datetime.UTC):%Y-%m-%dT%H:%M:%SZ}]"
    )


def until(reason: str) -> tuple[str, float | None]:
    """The reason of a refusal without that moment, and the moment."""
    found = _AGAIN.search(reason)
    if found is None:
        return reason, None
    with contextlib.suppress(ValueError):  # a 31st of February
        return reason[: found.start()], datetime.datetime.fromisoformat(found[1]).timestamp()
    return reason, None


def identify(run_id: int, task_id: int, node_id: int) -> None:
    """Say for whom this process makes messages; ``Message(…)`` looks it up."""
    TaskIdentity.run_id, TaskIdentity.task_id, TaskIdentity.node_id = run_id, task_id, node_id


def ensure_identity() -> None:
    """Let this process make messages, as every process that Flower starts can: set what is not set yet."""
    for part in _PARTS:
        try:
            getattr(TaskIdentity, part)
        except RuntimeError:
            setattr(TaskIdentity, part, 0)


@contextlib.contextmanager
def identity(run_id: int, node_id: int) -> Iterator[None]:
    """Who makes messages in this process, for as long as the context lasts."""
    kept = [getattr(TaskIdentity, f"_{part}") for part in _PARTS]
    identify(run_id, 1, node_id)
    try:
        yield
    finally:
        for part, value in zip(_PARTS, kept, strict=True):
            setattr(TaskIdentity, f"_{part}", value)


def set_id(message: Message, message_id: str) -> None:
    """Give a message its id, as Flower does when it sends or receives one."""
    vars(message.metadata)["_message_id"] = message_id


@dataclasses.dataclass(frozen=True, slots=True)
class Parts:
    """A message as it travels: its head first, then one object after the other, each under the hash of its content."""

    head: MessageProto
    """The message without its content."""

    tree: ObjectTree
    """Ids of its objects; the message itself is the root."""

    objects: Mapping[str, InflatableObject]
    """Its objects by id, children before parents."""


def take_apart(message: Message) -> Parts:
    """Number a message and take it apart; inside ``once_hashed``, each object is hashed once."""
    set_id(message, message.object_id)
    return Parts(
        message_to_proto(remove_content_from_message(message)),
        get_object_tree(message),
        get_all_nested_objects(message),
    )


once_hashed = no_object_id_recompute
"""A context in which messages do not change, so that their objects are hashed once and not at every look."""


def put_together(message_id: str, contents: dict[str, bytes]) -> Message:
    """The message whose objects these are, by their ids."""
    message = inflate_object_from_contents(message_id, contents)
    assert isinstance(message, Message)
    set_id(message, message_id)  # which is left out of the objects, because it is their hash
    return message


def with_file(group: str, digest: str) -> str:
    """The ``group_id`` of a message with a file beside it, which is named by its SHA-256; empty if there is none."""
    found = _FILE.fullmatch(group)
    group = found[1] if found else group
    return f"{group} file {digest}" if digest else group


def with_sizes(group: str, down_bytes: int, up_bytes: int) -> str:
    """A ``group_id`` that says how large the message's file is, and that of its reply; before ``with_file``."""
    return f"{group} bytes {down_bytes} {up_bytes}"


def sizes_beside(head: bytes) -> tuple[int, int]:
    """Those two sizes from the message's head; 0 where it doesn't say."""
    found = _SIZES.search(str(MessageProto.FromString(head).metadata.group_id))
    return (int(found[1]), int(found[2])) if found else (0, 0)


def file_named(group: str) -> str:
    """The digest of the file beside a message, from its ``group_id``; empty if there is none."""
    found = _FILE.fullmatch(group)
    return found[2] if found else ""


def file_beside(head: bytes) -> str:
    """The same from the message's head."""
    return file_named(str(MessageProto.FromString(head).metadata.group_id))


def id_of(tree: bytes) -> str:
    """A message's id, from the ids of its objects."""
    return str(ObjectTree.FromString(tree).object_id)


def error_reply(head: bytes, code: int, reason: str) -> Message:
    """An error in reply to a message of which only the head is known."""
    return Message(Error(code=code, reason=reason), reply_to=message_from_proto(MessageProto.FromString(head)))


def context_to_bytes(context: Context) -> bytes:
    """What an app keeps from one message to the next, as Flower writes it."""
    return bytes(context_to_proto(context).SerializeToString())


def context_from_bytes(content: bytes) -> Context:
    """The reverse."""
    return context_from_proto(ContextProto.FromString(content))


def failure_in(head: bytes) -> str:
    """The reason of an error reply, from its head; empty if it is none."""
    message = MessageProto.FromString(head)
    return str(message.error.reason) if message.HasField("error") else ""
