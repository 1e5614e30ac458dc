"""The SuperLink route of ``fl.flower.direct.grid``: streams messages through Flower's Grid, a few megabytes at a time.

Flower's public Grid copies a whole model before sending it, holds three copies of a reply while deserialising it, and
blocks until a slow site has finished uploading. ``push`` and ``pull_replies`` do the same work in chunks, and show
without blocking which replies are complete.
"""

from __future__ import annotations

import dataclasses
import json
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import httpx
from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.app.message.arraychunk import ArrayChunk
from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, ObjectTree, PullObjectRequest, PushObjectRequest
from flwr.proto.runtime_pb2 import PullAppMessagesRequest, PushAppMessagesRequest
from flwr.serverapp import Grid
from flwr.supercore.inflatable.inflatable_object import (
    InflatableObject,
    get_object_body,
    get_object_children_ids_from_object_content,
    get_object_type_from_object_content,
)
from flwr.supercore.inflatable.inflatable_utils import ObjectPushError, inflate_object_from_contents
from flwr.superlink.grid.http_grid import HttpGrid

from fl.flower.wire.messages import cached_object_ids, file_named, split_message

MAX_PUSH_ATTEMPTS = 5
"""Maximum push attempts, for a SuperLink that stored an object but crashed before acknowledging it."""

WAIT_S = 60.0
"""How long to wait for the remaining objects of a reply whose message has arrived."""


class ReplyLostError(Exception):
    """A reply's objects are no longer available."""


def can_stream(grid: Grid) -> bool:
    """Return whether this is the Grid of a deployed ServerApp, which the functions in this module require."""
    return isinstance(grid, HttpGrid)


def is_superlink_failure(err: Exception) -> bool:
    """Return whether a Grid call failed because SuperLink crashed or ended the task, and not because it was invalid."""
    if isinstance(err, httpx.HTTPStatusError):
        return err.response.is_server_error or err.response.status_code in (401, 403)
    return isinstance(err, httpx.HTTPError | ObjectPushError)


def push(grid: Grid, messages: Sequence[Message]) -> list[str | None]:
    """Send messages as ``Grid.push_messages`` does, but serialise only one chunk of the model at a time.

    If SuperLink crashes before it acknowledges an object, the push is repeated with the objects that are missing.

    Returns:
        The message ids in order, with ``None`` for a message that SuperLink refused.

    Raises:
        ObjectPushError: If SuperLink keeps refusing an object.
    """
    assert isinstance(grid, HttpGrid)
    with cached_object_ids():
        parts = [split_message(message) for message in messages]
        objects = {object_id: found for part in parts for object_id, found in part.objects.items()}
        request = PushAppMessagesRequest(
            messages_list=[part.head for part in parts], message_object_trees=[part.tree for part in parts]
        )
        for tries_left in reversed(range(MAX_PUSH_ATTEMPTS)):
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
    missing_ids = set(answer.objects_to_push)
    for object_id, found in objects.items():
        if object_id in missing_ids:
            request = PushObjectRequest(node=grid.node, run_id=run_id, session_id=answer.session_id)
            request.object_id, request.object_content = object_id, found.deflate()
            if not grid._runtime_client.PushObject(request).stored:
                raise ObjectPushError(object_id, run_id, answer.session_id)


def pull_replies(grid: Grid, message_ids: Collection[str]) -> list[RemoteReply]:
    """Pull the metadata of the available replies. SuperLink returns each only once, so the caller must keep it."""
    assert isinstance(grid, HttpGrid)
    answer = grid._runtime_client.PullMessages(PullAppMessagesRequest(message_ids=message_ids))
    return [
        RemoteReply(grid, proto, tree)
        for proto, tree in zip(answer.messages_list, answer.message_object_trees, strict=True)
    ]


@dataclasses.dataclass(frozen=True)
class RemoteReply:
    """A reply in SuperLink, of which only the metadata has been pulled."""

    grid: HttpGrid
    proto: Any
    tree: ObjectTree

    @property
    def reply_to(self) -> str:
        """Id of the message that it answers."""
        return str(self.proto.metadata.reply_to_message_id)

    @property
    def file(self) -> str:
        """Digest of the reply's attachment; empty if there is none."""
        return file_named(str(self.proto.metadata.group_id))

    @property
    def error(self) -> tuple[int, str] | None:
        """Flower's error code and reason, if it is an error reply."""
        if not self.proto.HasField("error"):
            return None
        return self.proto.error.code, self.proto.error.reason

    def is_whole(self) -> bool:
        """Return whether the upload is complete, which is when the message object, sent last, exists."""
        try:
            return self._pull_object(self.tree.object_id) is not None
        except ReplyLostError:
            return True  # ``content`` reports the loss

    def content(self, only: str = "") -> tuple[RecordDict, dict[str, RemoteArrays]]:
        """Pull the records without arrays, and return them with lazy handles to the array records.

        Args:
            only: The name to assume if the reply has a single record, which saves one request.

        Raises:
            ReplyLostError: If objects are missing.
            ValueError: If the object tree does not have Flower's structure.
        """
        (content_tree,) = self.tree.children
        if only and len(content_tree.children) == 1 and not content_tree.children[0].children:
            record_id = content_tree.children[0].object_id
            record: Any = inflate_object_from_contents(record_id, {record_id: self.pull(record_id)})
            return RecordDict({only: record}), {}
        names = json.loads(get_object_body(self.pull(content_tree.object_id), RecordDict))
        records, arrays = RecordDict(), {}
        trees = {tree.object_id: tree for tree in content_tree.children}
        for name, object_id in names.items():
            piece = self.pull(object_id)
            if get_object_type_from_object_content(piece) == ArrayRecord.__name__:
                arrays[name] = RemoteArrays(self, trees[object_id], piece)
            else:
                records[name] = inflate_object_from_contents(object_id, {object_id: piece})  # type: ignore[assignment]
        return records, arrays

    def confirm(self) -> None:
        """Confirm receipt, so that SuperLink deletes the reply."""
        self.grid._runtime_client.ConfirmMessageReceived(
            ConfirmMessageReceivedRequest(
                node=self.grid.node, run_id=self.proto.metadata.run_id, message_object_id=self.tree.object_id
            )
        )

    def pull(self, *object_ids: str) -> bytes:
        """Pull objects of the reply, and return their concatenated contents."""
        pieces, deadline = [], time.monotonic() + WAIT_S
        for object_id in object_ids:
            while (piece := self._pull_object(object_id)) is None:
                if time.monotonic() >= deadline:
                    raise ReplyLostError(f"its upload did not finish within {WAIT_S:g} s")
                time.sleep(1.0)
            pieces.append(piece)
        return b"".join(pieces)

    def _pull_object(self, object_id: str) -> bytes | None:
        """Return ``None`` if the site has announced the object, but not uploaded it yet."""
        request = PullObjectRequest(node=self.grid.node, run_id=self.proto.metadata.run_id, object_id=object_id)
        response = self.grid._runtime_client.PullObject(request)
        if not response.object_found:
            raise ReplyLostError("a part of it is missing from SuperLink")
        return response.object_content if response.object_available else None


class RemoteArrays:
    """An array record in SuperLink, whose arrays are pulled on demand."""

    def __init__(self, reply: RemoteReply, tree: ObjectTree, piece: bytes) -> None:
        self._reply = reply
        self._ids: dict[str, str] = json.loads(get_object_body(piece, ArrayRecord))
        self._heads = {name: reply.pull(object_id) for name, object_id in self._ids.items()}

    def shapes(self) -> Iterator[tuple[str, tuple[int, ...]]]:
        """Yield the names and shapes that the site declared."""
        for name, head in self._heads.items():
            yield name, tuple(json.loads(get_object_body(head, Array))["shape"])

    def array(self, name: str) -> Array:
        """Pull one array, without caching it."""
        facts = json.loads(get_object_body(self._heads[name], Array))
        return Array(facts["dtype"], tuple(facts["shape"]), facts["stype"], b"".join(self.pieces(name)))

    def pieces(self, name: str) -> Iterator[bytes]:
        """Yield one array's serialised bytes, pulling one chunk at a time."""
        head = self._heads[name]
        unique = get_object_children_ids_from_object_content(head)
        for i in json.loads(get_object_body(head, Array))["arraychunk_ids"]:
            yield get_object_body(self._reply.pull(unique[i]), ArrayChunk)
