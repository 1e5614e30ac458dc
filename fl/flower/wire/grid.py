"""Messages to and from SuperLink through a Grid, a few megabytes at a time.

Flower's public Grid copies a whole model for the wire before it sends it, holds a reply three times over while it
unpacks it, and waits inside until a slow site has uploaded all of it. ``push`` and ``landed`` do the same work a few
megabytes at a time, and say at once what has arrived whole.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.app.message.arraychunk import ArrayChunk
from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, ObjectTree
from flwr.proto.runtime_pb2 import PullAppMessagesRequest, PushAppMessagesRequest
from flwr.serverapp import Grid
from flwr.supercore.inflatable.inflatable_object import (
    InflatableObject,
    get_object_body,
    get_object_children_ids_from_object_content,
    get_object_type_from_object_content,
)
from flwr.supercore.inflatable.inflatable_protobuf_utils import (
    make_pull_object_fn_protobuf,
    make_push_object_fn_protobuf,
)
from flwr.supercore.inflatable.inflatable_utils import (
    ObjectPullError,
    ObjectPushError,
    ObjectUnavailableError,
    inflate_object_from_contents,
    pull_objects,
)
from flwr.superlink.grid.http_grid import HttpGrid

from fl.flower.wire.messages import file_named, once_hashed, take_apart

PUSHES = 5
"""How often a SuperLink that stored a piece and did not say so is asked what it lacks."""

WAIT_S = 60.0
"""How long to wait for the last pieces of a reply whose message is there."""


class ReplyLostError(Exception):
    """The pieces of a reply are not to be had any more."""


def can_stream(grid: Grid) -> bool:
    """Whether ``landed`` works on this Grid: it is the one that Flower gives a deployed ServerApp."""
    return isinstance(grid, HttpGrid)


def push(grid: Grid, messages: Sequence[Message]) -> list[str | None]:
    """Send messages as ``Grid.push_messages`` does, but with one piece of the model at a time copied for the wire.

    A SuperLink that died after it stored a piece, and before it said so, is asked again what it lacks.

    Returns:
        Their ids, in order; ``None`` for one that SuperLink refused.

    Raises:
        ObjectPushError: If it will not take a piece.
    """
    assert isinstance(grid, HttpGrid)
    with once_hashed():
        parts = [take_apart(message) for message in messages]
        objects = {object_id: found for part in parts for object_id, found in part.objects.items()}
        request = PushAppMessagesRequest(
            messages_list=[part.head for part in parts], message_object_trees=[part.tree for part in parts]
        )
        for tries_left in reversed(range(PUSHES)):
            answer = grid._runtime_client.PushMessages(request)
            try:
                _push_objects(grid, messages[0].metadata.run_id, answer, objects)
                break
            except ObjectPushError:
                if not tries_left:
                    raise
    return [message_id or None for message_id in answer.message_ids]


def _push_objects(grid: HttpGrid, run_id: int, answer: Any, objects: Mapping[str, InflatableObject]) -> None:
    """Send the objects that SuperLink wants."""
    wanted = set(answer.objects_to_push)
    push_object = make_push_object_fn_protobuf(grid._runtime_client.PushObject, grid.node, run_id, answer.session_id)
    for object_id, found in objects.items():
        if object_id in wanted:
            push_object(object_id, found.deflate())


def landed(grid: Grid, message_ids: Collection[str]) -> list[Landed]:
    """Replies to the given messages that are at SuperLink, each listed once: the caller keeps what it gets."""
    assert isinstance(grid, HttpGrid)
    answer = grid._runtime_client.PullMessages(PullAppMessagesRequest(message_ids=message_ids))
    return [
        Landed(grid, proto, tree) for proto, tree in zip(answer.messages_list, answer.message_object_trees, strict=True)
    ]


@dataclasses.dataclass(frozen=True)
class Landed:
    """A reply at SuperLink, of which nothing but the head has been pulled yet."""

    grid: HttpGrid
    proto: Any
    tree: ObjectTree

    @property
    def reply_to(self) -> str:
        """Id of the message that it answers."""
        return str(self.proto.metadata.reply_to_message_id)

    @property
    def file(self) -> str:
        """Digest of the file beside it; empty if there is none."""
        return file_named(str(self.proto.metadata.group_id))

    @property
    def error(self) -> tuple[int, str] | None:
        """Flower's error code and reason, if it is an error reply."""
        if not self.proto.HasField("error"):
            return None
        return self.proto.error.code, self.proto.error.reason

    def is_whole(self) -> bool:
        """Whether the site has uploaded it; a site uploads the message itself last."""
        try:
            self._pull_object(self.tree.object_id)
        except ObjectUnavailableError:
            return False
        except ObjectPullError:
            return True  # it is gone: ``content`` will say so
        return True

    def content(self, only: str = "") -> tuple[RecordDict, dict[str, LandedArrays]]:
        """Its records without arrays, and its array records by name, to be pulled piece by piece.

        Args:
            only: What to call the record of a reply that has no other, which saves asking for its name.

        Raises:
            ReplyLostError: If pieces are missing.
            ValueError: If it is not laid out as Flower does.
        """
        (content_tree,) = self.tree.children
        if only and len(content_tree.children) == 1 and not content_tree.children[0].children:
            one = content_tree.children[0].object_id
            record: Any = inflate_object_from_contents(one, {one: self.pull(one)})
            return RecordDict({only: record}), {}
        names = json.loads(get_object_body(self.pull(content_tree.object_id), RecordDict))
        records, arrays = RecordDict(), {}
        trees = {tree.object_id: tree for tree in content_tree.children}
        for name, object_id in names.items():
            piece = self.pull(object_id)
            if get_object_type_from_object_content(piece) == ArrayRecord.__name__:
                arrays[name] = LandedArrays(self, trees[object_id], piece)
            else:
                records[name] = inflate_object_from_contents(object_id, {object_id: piece})  # type: ignore[assignment]
        return records, arrays

    def confirm(self) -> None:
        """Let SuperLink forget it."""
        self.grid._runtime_client.ConfirmMessageReceived(
            ConfirmMessageReceivedRequest(
                node=self.grid.node, run_id=self.proto.metadata.run_id, message_object_id=self.tree.object_id
            )
        )

    def pull(self, *object_ids: str) -> bytes:
        """Pieces of it, one after the other."""
        try:
            pieces = pull_objects(list(object_ids), self._pull_object, max_time=WAIT_S)
        except ObjectPullError as err:
            raise ReplyLostError(str(err)) from err
        return b"".join(pieces[object_id] for object_id in object_ids)

    @cached_property
    def _pull_object(self) -> Any:
        return make_pull_object_fn_protobuf(
            self.grid._runtime_client.PullObject, self.grid.node, self.proto.metadata.run_id
        )


class LandedArrays:
    """An array record at SuperLink: names in order, and each array when it is asked for."""

    def __init__(self, reply: Landed, tree: ObjectTree, piece: bytes) -> None:
        self._reply = reply
        self._ids: dict[str, str] = json.loads(get_object_body(piece, ArrayRecord))
        self._heads = {name: reply.pull(object_id) for name, object_id in self._ids.items()}

    def shapes(self) -> Iterator[tuple[str, tuple[int, ...]]]:
        """Names and shapes, as the site declares them."""
        for name, head in self._heads.items():
            yield name, tuple(json.loads(get_object_body(head, Array))["shape"])

    def array(self, name: str) -> Array:
        """One array, pulled now and not kept."""
        facts = json.loads(get_object_body(self._heads[name], Array))
        return Array(facts["dtype"], tuple(facts["shape"]), facts["stype"], b"".join(self.pieces(name)))

    def pieces(self, name: str) -> Iterator[bytes]:
        """One array's bytes as Flower stores them, each piece pulled when it is asked for."""
        head = self._heads[name]
        unique = get_object_children_ids_from_object_content(head)
        for i in json.loads(get_object_body(head, Array))["arraychunk_ids"]:
            yield get_object_body(self._reply.pull(unique[i]), ArrayChunk)
