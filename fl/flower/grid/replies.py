"""A reply that has arrived. Its content is read only on demand, so replies wait on disk."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

from flwr.app import Error, Message, Metadata, RecordDict

from fl.flower.grid.object_files import open_objects, remove
from fl.flower.wire import app_messages, objects
from fl.flower.wire.messages import CRASHED, UNAVAILABLE, file_named, with_reason
from fl.link import link_pb2 as link
from fl.link.envelope import reason_in
from fl.system.files.hashes import FILE_DIGEST

OBJECTS_UNAVAILABLE = "Reply message objects are unavailable."
"""The start of Flower's reason for this error."""


class Reply:
    """A reply without files, which is what an error of the centre's own is.

    Args:
        head: The reply with its error, or without its content.
        request: The metadata of the message that it answers, as last sent.
    """

    def __init__(self, head: Message, request: Metadata) -> None:
        self._head, self._request = head, request
        self.reply_to = request.message_id
        """The id that ``push_messages`` returned for the message, also if the message was resent."""
        self.app_state: link.AppState | None = None
        """What the site says about a Flower app's ``context.state``, if anything."""

    @property
    def node_id(self) -> int:
        """The node that was asked."""
        return self._request.dst_node_id

    @property
    def error(self) -> Error | None:
        """The error, if this is an error reply."""
        return self._head.error if self._head.has_error() else None

    @property
    def has_expired(self) -> bool:
        """Whether the TTL of a site's reply has passed."""
        return False

    @property
    def file(self) -> str:
        """The digest of the reply's attachment; empty if there is none."""
        return "" if self.error else file_named(self._head.metadata.group_id)

    @property
    def attachment(self) -> Path | None:
        """The reply's attachment, if the gateway has received it. The caller deletes it."""
        return None

    def content(self) -> RecordDict:
        """Return the records, and free their objects.

        Raises:
            ReplyLostError: If objects are no longer available.
            ValueError: If they are malformed.
        """
        try:
            return self._records()
        finally:
            self.confirm()

    def confirm(self) -> None:
        """Free the reply's objects."""

    def discard(self) -> None:
        """Delete the files of a reply that will not be read."""
        remove(self.attachment)
        self.confirm()

    def message(self) -> Message:
        """Return the whole reply, or an error reply if its objects are lost or invalid, and confirm it."""
        try:
            reply = self._whole()
        except objects.ReplyLostError as err:
            reply = objects.undeliverable(self._request, Error(UNAVAILABLE, f"{OBJECTS_UNAVAILABLE} {err}"))
        except objects.InvalidObjectError as err:
            reply = objects.undeliverable(self._request, Error(CRASHED, f"the site's reply is invalid: {err}"))
        self.confirm()
        app_messages.set_reply_to(reply, self.reply_to)
        return reply

    def peek(self) -> Message | None:
        """Return the whole reply if it can be read, without confirming it."""
        with contextlib.suppress(objects.ReplyLostError, objects.InvalidObjectError):
            return self._whole()
        return None

    def _whole(self) -> Message:
        return self._head if self.error else objects.with_content(self._head.metadata, self._records())

    def _records(self) -> RecordDict:
        return self._head.content


class SiteReply(Reply):
    """A site's reply. Its metadata is the head that the gateway validated, not what its objects say."""

    def __init__(self, envelope: link.Envelope, request: Metadata, directory: Path, max_bytes: int) -> None:
        head = objects.parse_head(envelope.head)
        if head.has_error():
            head = with_reason(head, reason_in(envelope, head.error.reason or ""))
        super().__init__(head, request)
        self.app_state = envelope.app_state if envelope.HasField("app_state") else None
        self._envelope, self._directory, self._max_bytes = envelope, directory, max_bytes
        self._object_file = self._upload(envelope.object_file.digest)

    @property
    def has_expired(self) -> bool:
        """See ``Reply``."""
        return self._head.metadata.created_at + self._head.metadata.ttl < time.time()

    @property
    def attachment(self) -> Path | None:
        """See ``Reply``."""
        path = self._upload(self.file)
        return path if path is not None and path.exists() else None

    def confirm(self) -> None:
        """See ``Reply``."""
        remove(self._object_file)

    def _records(self) -> RecordDict:
        try:
            with open_objects(self._envelope, self._object_file, self._max_bytes) as read:
                return objects.inflate_content(self._head.metadata.message_id, read, self._max_bytes)
        except OSError as err:
            raise objects.ReplyLostError(f"its object file cannot be read: {err.strerror}") from err

    def _upload(self, digest: str) -> Path | None:
        return self._directory / f"{self._request.message_id}.{digest}" if FILE_DIGEST.fullmatch(digest) else None
