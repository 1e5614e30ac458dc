"""The runner's end of the inbox: turns its messages into tasks, and writes their replies to the outbox.

It builds a run's first context as a SuperNode does, and keeps the context between messages (``edge.spool.inbox``).
A message's object file is not copied: it is hard-linked next to the input file, and the task reads it from there.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from edge import supernode
from edge.home import Home
from edge.runner.notifications import DownloadError, Notifications
from edge.runner.task import clientapp
from edge.runner.task.clientapp import AppError
from edge.runner.task.outcome import MessageCancelledError
from edge.site_file import SiteFile
from edge.spool import datagrams
from edge.spool.inbox import Inbox
from fl.causes import Reason
from fl.flower.wire import messages, node_run
from fl.flower.wire.task import Task, ids_of
from fl.link import envelope, task_file
from fl.link import link_pb2 as link
from fl.link.files import DIGEST
from fl.system.files.file_errors import writing

POLL_S = 1.0
"""Interval at which the inbox is read without a notification."""
SWEEP_INTERVAL_S = 3600
TYPE_BYTES = 32
"""Enough of an object to tell its type."""


class InboxSource:
    """Supplies tasks and takes their replies, one task at a time.

    A task ends without a reply if a method raises ``MessageCancelledError``.

    Args:
        home: The state directory.
        site: The site's configuration.
        notifications: The link's notifications.
    """

    def __init__(self, home: Home, site: SiteFile, notifications: Notifications) -> None:
        self._home = home
        self._site = site
        self._notifications = notifications
        self._inbox = Inbox(home)
        self._message = link.Envelope()
        self._message_id = ""
        self._run = b""
        """The centre's serialised description of the current task's run."""
        self._abandoned: dict[str, Reason] = {}
        """The reason for each abandoned message that the link has not removed yet."""
        self._sweep_at = 0.0

    def claim(self) -> Task | None:
        """Return a task for the oldest message that has not been abandoned."""
        waiting = {ids_of(message.head): message for message in self._inbox.messages()}
        self._abandoned = {
            message_id: self._abandoned[message_id] for message_id, _ in waiting if message_id in self._abandoned
        }
        for (message_id, run_id), message in waiting.items():
            if message_id in self._abandoned:
                self._report_abandoned(message_id)
                continue
            self._message = message
            self._run = self._inbox.run(run_id) or b""
            task = node_run.task_for(message.head, self._run)
            self._assume_identity(task)
            return task
        if time.monotonic() > self._sweep_at:
            self._sweep_at = time.monotonic() + SWEEP_INTERVAL_S
            self._inbox.sweep()
        return None

    def resume(self, task: Task) -> bool:
        """Continue a task of the previous runner process, and return whether its message is still unanswered."""
        self._assume_identity(task)
        return self._inbox.has_message(task.message_id)

    def _assume_identity(self, task: Task) -> None:
        """Take on the task's identity, with which the runner's own replies are created."""
        self._message_id = task.message_id
        messages.identify(task.run_id, task.task_id, task.node_id)

    def bundle(self, task: Task) -> bytes:
        """Return the bundle that the link has stored.

        Raises:
            AppError: If it is missing.
        """
        if (bundle := self._inbox.app(task.digest)) is None:
            raise AppError("the site has lost the run's app")
        return bundle

    def context(self, task: Task, bundle: bytes) -> bytes:
        """Return the context that the run's last task left, or a new one.

        Raises:
            AppError: If the app's configuration or the run's overrides are invalid.
        """
        if (context := self._inbox.context(task.run_id)) is not None:
            return context
        try:
            return node_run.first_context(task, self._run, bundle, supernode.node_config(self._home, self._site))
        except ValueError as err:
            raise AppError(f"the app's run config cannot be read: {err}") from err

    def receive(self, task: Task, writer: task_file.Writer, received: Path) -> dict[str, bytes]:
        """Write the inline objects to the input file, and link the object file next to it.

        Returns:
            The objects that hold the message's settings.

        Raises:
            DownloadError: If the object file cannot be downloaded, or the objects are invalid.
        """
        configs = {}
        seen = set()
        try:
            for object_id, content in self._write_objects(task, writer, received):
                # Admission reads these objects and the task reads them again, so no name may be ambiguous.
                if object_id in seen or not DIGEST.fullmatch(object_id):
                    raise DownloadError("an object's id is repeated or is not a SHA-256 digest")
                seen.add(object_id)
                if messages.holds_config(content):
                    if hashlib.sha256(content).hexdigest() != object_id:
                        raise DownloadError("an object does not match its id")
                    configs[object_id] = content
        except ValueError as err:
            raise DownloadError("its object file is malformed") from err
        return configs

    def _write_objects(self, task: Task, writer: task_file.Writer, received: Path) -> Iterator[tuple[str, bytes]]:
        """Give the task its objects, and yield each; of one in the object file without settings, the first bytes."""
        for object_id, content in self._message.objects.items():
            yield object_id, content
            writer.add(clientapp.OBJECT + object_id, content)
        if digest := self._message.object_file.digest:
            if not DIGEST.fullmatch(digest):
                raise ValueError("not a digest")
            path = clientapp.objects_path(received)
            self._notifications.await_file(task.message_id, digest, path, self.beat)
            with path.open("rb") as file:
                for object_id, offset, size_bytes in task_file.index(file):
                    content = os.pread(file.fileno(), min(size_bytes, TYPE_BYTES), offset)
                    if messages.holds_config(content):
                        content = os.pread(file.fileno(), size_bytes, offset)
                    yield object_id, content

    def beat(self) -> None:
        """Raise ``MessageCancelledError`` if the link has removed the task's message. Called several times a second."""
        self._notifications.heartbeat.send_if_due()
        if not self._inbox.has_message(self._message_id):
            raise MessageCancelledError

    def deliver(
        self, task: Task, reply: clientapp.SerialisedReply, answered: Path, app_state: link.AppState | None
    ) -> None:
        """Send the logged reply from the output file ``answered``. Repeatable after a crash.

        The context is stored first, then the reply's files, then the reply, so that the next task finds that context.
        """

        def path_of(digest: str) -> Path:
            """Return the path from which the link uploads one of the reply's files."""
            return self._home.files / "up" / f"{messages.id_of(reply.tree)}.{digest}"

        if reply.context:
            self._inbox.store_context(task.run_id, reply.context)
        with writing(path_of("")):
            path_of("").parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            packed, _ = envelope.pack(reply.head, reply.pieces, path_of)
            envelope.set_reason(packed, reply.reason)
            if app_state is not None:
                packed.app_state.CopyFrom(app_state)
            attachment = task_file.attachment_path(answered)
            if reply.file and attachment.exists():  # otherwise it was moved before a restart
                attachment.rename(path_of(reply.file))
        if not self._inbox.has_message(task.message_id):
            for digest in filter(None, (packed.object_file.digest, reply.file)):
                path_of(digest).unlink(missing_ok=True)
            raise MessageCancelledError
        self._inbox.answer(task.message_id, packed)
        datagrams.send(self._home.link_socket, {"reply": task.message_id})

    def abandon(self, task: Task, reason: Reason) -> None:
        """Give up a task whose reply cannot be written or logged. The reason may leave the site.

        The link sends an error reply from memory, and the message is not executed again.
        """
        self._abandoned[task.message_id] = reason
        self._report_abandoned(task.message_id)

    def _report_abandoned(self, message_id: str) -> None:
        reason = self._abandoned[message_id]
        datagrams.send(self._home.link_socket, {"abandoned": message_id, "reason": reason.text, **reason.details()})
