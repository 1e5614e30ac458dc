"""The outbox: stores the SuperNode's replies on disk until the centre has received them completely.

Receiving and uploading a reply run concurrently, each at its own speed::

    SuperNode ── announce ──► store_object, … ──► complete
                    │
                    └─► _upload:  push-messages ──► push-object, 4 at a time ──► the message object, last ──► sent
                                  └── repeated after a lost connection, or when SuperLink's session expires (180 s)

* ``endpoint`` calls ``announce`` and ``store_object`` for the SuperNode. Data is written before it is acknowledged.
* ``_upload``, one asyncio task per reply, sends the announcement first. SuperLink lists the missing objects, and only
  those are sent, each as soon as it is available. A lost connection therefore repeats no completed object.
* A reply is either sent or abandoned, because its run has finished or 30 consecutive attempts made no progress. While
  the centre is unreachable or refuses this site, the reply waits.
* A reply that has no permit, or that the owner no longer allows, is replaced by a refusal (``edge.link._clearance``).
* After a restart, the link resumes the replies that ``load`` finds. When the SuperNode restarts, the replies that it
  had not fully pushed are dropped.

Invariants: a message reaches the centre only after its objects; an object that SuperLink has kept is never resent; the
SuperNode gets no new message while the outbox is not empty.

``outbox/<message id>/`` contains ``announcement`` (the SuperNode's ``push-messages`` request) and one file per object,
named by its SHA-256. An update or masked vector is not an object but an attachment (``edge.connection.files``), which
is uploaded before the announcement. The ``*.reply`` files in the same directory belong to the direct route
(``edge.link.direct.direct_outbox``); the counts and the size limit here cover both routes.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import os
import shutil
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path

from edge.connection.centre import CentreClient, Response, is_final
from edge.connection.channel import JITTER, LostError
from edge.connection.files import Files
from edge.link._clearance import Clearance
from fl.errors import FLError, RefusedError, StorageError
from fl.flower.wire import fleet, heads, messages, metadata
from fl.link.report import RUN_OVER
from fl.system._backoff import backoff_s
from fl.system._file_errors import writing
from fl.system.digests import is_intact

log = logging.getLogger(__name__)

ANNOUNCEMENT = "announcement"
CONCURRENT_UPLOADS = 4
SESSION_RENEWAL_S = 120.0
"""Age at which a session is renewed; SuperLink ends it 180 s after its last object."""
MAX_FAILURES = 30
"""Consecutive attempts without progress after which a reply is abandoned."""
LONGEST_PAUSE_S = 10.0
CALL_WAIT_S = 10.0


class AbandonedError(FLError):
    """A reply was abandoned, because it is no longer needed or the centre refuses it."""


@dataclass(eq=False, slots=True)
class OutgoingReply:
    """A reply in the outbox."""

    head: fleet.ReplyHead
    announcement: bytes
    """The SuperNode's ``push-messages`` request, forwarded to SuperLink unchanged."""
    directory: Path
    clearance: Clearance
    file: Path | None = None
    """The attachment, until it has been uploaded."""
    file_bytes: int = 0
    received_objects: set[str] = field(default_factory=set)
    """Objects received from the SuperNode."""
    object_received: asyncio.Event = field(default_factory=asyncio.Event)
    session: str = ""
    session_at: float = 0.0
    missing: int | None = None
    """Number of objects that SuperLink is missing; ``None`` before the announcement."""
    task: asyncio.Task[None] | None = None

    @property
    def is_whole(self) -> bool:
        """Whether all objects have been received from the SuperNode."""
        return self.received_objects.issuperset(self.head.objects)


@dataclass(eq=False, slots=True)
class DirectEntry:
    """The outbox's record of a reply on the direct route."""

    size_bytes: int
    delayed_at: float
    """Monotonic time from which the reply counts as delayed, as opposed to merely in transit."""


class Outbox:
    """The site's replies that the centre has not received yet.

    Args:
        directory: The ``outbox`` directory; created if needed.
        centre: Client for the gateway.
        files: Uploads the attachments.
        limit_bytes: Size above which new replies are rejected.
        on_message: Callback for log messages.
        clearance_for: Returns what supervises a reply on either route, given its header.
    """

    def __init__(
        self,
        directory: Path,
        centre: CentreClient,
        files: Files,
        *,
        limit_bytes: int,
        on_message: Callable[[str], None],
        clearance_for: Callable[[bytes], Clearance],
    ) -> None:
        self.clearance_for = clearance_for
        self.directory, self._files = directory, files
        self.waiting: dict[str, OutgoingReply] = {}
        self.direct: dict[str, DirectEntry] = {}
        """The direct route's unsettled replies, by the ids of their messages."""
        self.sent = 0
        """Number of replies uploaded on the SuperLink route since the link started."""
        self.sent_directly = 0
        """The same for the direct route."""
        self.given_up: list[str] = []
        """Reasons for the most recently abandoned replies."""
        self._abandoned: dict[str, str] = {}
        self._centre, self._limit, self._log = centre, limit_bytes, on_message
        self._size = 0
        self._empty = asyncio.Event()
        self._empty.set()
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    @property
    def size_bytes(self) -> int:
        """Total size of the stored replies."""
        return self._size + sum(entry.size_bytes for entry in self.direct.values())

    @property
    def is_full(self) -> bool:
        """Whether the stored replies exceed the size limit."""
        return self.size_bytes > self._limit

    @property
    def delayed(self) -> int:
        """Number of replies on the direct route that take unusually long to reach the centre."""
        return sum(entry.delayed_at <= time.monotonic() for entry in self.direct.values())

    def give_up(self, reason: str) -> None:
        """Record why a reply was abandoned."""
        self.given_up = [*self.given_up[-9:], reason]
        self._log(f"a reply was abandoned: {reason}")

    def load(self) -> None:
        """Resume the uploads that were pending when the link last stopped."""
        directories = [path for path in self.directory.iterdir() if path.is_dir()]
        for directory in sorted(directories, key=lambda path: path.stat().st_mtime):
            try:
                body = (directory / ANNOUNCEMENT).read_bytes()
                reply = OutgoingReply(_head(body), body, directory, self.clearance_for(fleet._announced_head(body)))
            except (OSError, FLError) as err:
                log.warning("dropped a reply with an incomplete announcement: %s", err)
                shutil.rmtree(directory, ignore_errors=True)
                continue
            for object_id in reply.head.objects:
                with contextlib.suppress(OSError):
                    content = (directory / object_id).read_bytes()
                    if hashlib.sha256(content).hexdigest() == object_id:  # a power failure may have truncated it
                        reply.received_objects.add(object_id)
                        self._size += len(content)
            if not self._find_file(reply, check=True):
                log.warning("dropped a reply whose attachment was damaged by a power failure")
                shutil.rmtree(directory, ignore_errors=True)
                continue
            self._start(reply)
            reply.clearance.has_begun = True
            self._log(f"a reply of {len(reply.received_objects)} objects is still to be sent")

    async def empty(self, timeout_s: float) -> bool:
        """Wait until the outbox is empty, and return whether it is."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._empty.wait()
        return self._empty.is_set()

    def answered_message_ids(self) -> list[str]:
        """Return the ids of the messages whose complete replies are in the outbox."""
        return [reply.head.reply_to for reply in self.waiting.values() if reply.is_whole]

    def forget_unfinished(self, direct_reply_ids: Collection[str] | None = ()) -> None:
        """Drop incomplete replies, which a restarted SuperNode cannot complete, and files that belong to no reply.

        Args:
            direct_reply_ids: The direct route's replies; ``None`` if they are not all known, which keeps all files.
        """
        for reply in [reply for reply in self.waiting.values() if not reply.is_whole]:
            if reply.task:
                reply.task.cancel()
            self._remove(reply)
        if direct_reply_ids is not None:
            self._files.forget_others({*self.waiting, *direct_reply_ids})

    def announce(self, body: bytes, *, is_own_error: bool = False) -> bytes:
        """Accept the SuperNode's ``push-messages`` request, and return a response that lists the objects to push.

        Args:
            body: The request.
            is_own_error: Whether the link has written the reply, and so permits it.

        Raises:
            RefusedError: If the request is malformed.
            StorageError: If the outbox or the disk is full.
        """
        head = _head(body)
        reply = self.waiting.get(head.message_id)
        if reply is None:
            if self.is_full:
                raise StorageError(f"the outbox holds {self.size_bytes >> 20} MiB already")
            directory = self.directory / head.message_id
            header = fleet._announced_head(body)
            clearance = self.clearance_for(header)
            is_from_supernode = len(head.objects) == 1 and messages.failure_in(header) == metadata.TASK_EXPIRED_REASON
            if is_own_error or (is_from_supernode and not clearance.has_admission):
                clearance.permit_error()
            reply = OutgoingReply(head, body, directory, clearance)
            self._write(directory / ANNOUNCEMENT, body)
            self._find_file(reply)
            self._start(reply)
        missing = [name for name in head.objects if name not in reply.received_objects]
        return fleet.request_objects(head.message_id, head.message_id, missing)

    async def store_object(self, message_id: str, object_id: str, content: bytes) -> bool:
        """Store one object of a reply. Return ``False`` if no reply needs it.

        Raises:
            AbandonedError: If the reply has been abandoned.
            StorageError: If the disk is full.
        """
        if reason := self._abandoned.get(message_id):
            raise AbandonedError(reason)
        reply = self.waiting.get(message_id)
        if reply is None or object_id not in reply.head.objects:
            return False
        if object_id not in reply.received_objects:
            await asyncio.to_thread(self._write, reply.directory / object_id, content)
            reply.received_objects.add(object_id)
            self._size += len(content)
            reply.object_received.set()
        return True

    async def answer(self, body: bytes, message_id: str, content: bytes) -> None:
        """Queue an error reply from the link itself, which consists of a single object."""
        self.announce(body, is_own_error=True)
        await self.store_object(message_id, message_id, content)

    def stop(self) -> None:
        """Cancel all uploads. The replies stay on disk and are resumed after a restart."""
        for reply in self.waiting.values():
            if reply.task:
                reply.task.cancel()

    def _find_file(self, reply: OutgoingReply, *, check: bool = False) -> bool:
        """Find a reply's attachment. Return ``False`` if ``check`` is set and the file does not match its digest."""
        reply.file = self._files.attachment_for(reply.head.message_id)
        if reply.file is not None:
            if check and not is_intact(reply.file, reply.file.suffix[1:]):
                reply.file.unlink()
                return False
            reply.file_bytes = reply.file.stat().st_size
            self._size += reply.file_bytes
        return True

    def _start(self, reply: OutgoingReply) -> None:
        self.waiting[reply.head.message_id] = reply
        self._empty.clear()
        reply.task = asyncio.create_task(self._upload(reply))

    async def _upload(self, reply: OutgoingReply) -> None:
        """Upload one reply, without a time limit, then remove it."""
        refusal = ""
        try:
            refusal = await reply.clearance.supervise(lambda: self._upload_with_retries(reply))
            if refusal:
                raise AbandonedError(refusal)
            self.sent += 1
        except AbandonedError as err:
            self.give_up(err.message)
            self._abandoned = {**dict([*self._abandoned.items()][-9:]), reply.head.message_id: err.message}
        except OSError as err:
            self._log(f"a reply was lost: {err}")
        self._remove(reply)
        if refusal:
            head = heads.message_answered_by(fleet._announced_head(reply.announcement))
            with contextlib.suppress(StorageError):  # the round then waits for its deadline
                await self.answer(*fleet.error_reply(head, messages.REFUSED, refusal))

    async def _upload_with_retries(self, reply: OutgoingReply) -> None:
        failures = 0
        while True:
            before = reply.missing
            try:
                if not await self._send_file(reply):
                    failures += 1
                    if failures > MAX_FAILURES:
                        raise AbandonedError(f"the centre did not accept its file after {failures} attempts")
                    await asyncio.sleep(pause_s(failures))
                    continue
                names = await self._open_session(reply)
                if await self._send(reply, names):
                    return
            except LostError:
                await asyncio.sleep(JITTER.uniform(0.05, 0.2))  # the next call waits for a connection
                continue
            except RefusedError as err:
                # The site is refused, not the reply, and may be approved again.
                log.info("upload deferred: %s", err.message)
                await asyncio.sleep(JITTER.uniform(0.5, 1) * LONGEST_PAUSE_S)
                continue
            except (AbandonedError, OSError):
                raise
            except Exception:  # if this task died, the reply would silently block the site
                log.exception("sending a reply failed, trying again")
            failures = 0 if before is not None and (reply.missing or 0) < before else failures + 1
            if failures > MAX_FAILURES:
                raise AbandonedError(f"the centre did not accept it after {failures} attempts")
            if failures:
                await asyncio.sleep(pause_s(failures))

    async def _send_file(self, reply: OutgoingReply) -> bool:
        """Upload a reply's attachment, if any, and return whether that is complete.

        Raises:
            AbandonedError: If the centre refuses it permanently.
        """
        if reply.file is None:
            return True
        try:
            if not await self._files.send(
                reply.head.reply_to, reply.file, before_sending=reply.clearance.before_sending
            ):
                return False
        except RefusedError as err:
            if self._centre.channel.refused:
                raise  # the site is refused, not this reply
            raise AbandonedError(err.message) from err
        self._size -= reply.file_bytes
        reply.file, reply.file_bytes = None, 0
        return True

    async def _open_session(self, reply: OutgoingReply) -> list[str]:
        """Announce a reply to SuperLink, which opens a 180 s session, and return the missing objects."""
        answer = await self._centre.call(
            "push-messages", reply.announcement, before_sending=reply.clearance.before_sending
        )
        self._check(answer)
        if answer.status != 200:
            return []
        reply.session, names = fleet.announced(answer.body)
        reply.session_at, reply.missing = time.monotonic(), len(names)
        return names

    async def _send(self, reply: OutgoingReply, names: list[str]) -> bool:
        """Upload objects concurrently, and the message object last, so that its presence implies all the others.

        Returns:
            Whether the SuperLink has all of them now.
        """
        if not reply.session:
            return False
        root = reply.head.objects[-1]
        queue = [name for name in reversed(names) if name != root]
        sends = [asyncio.create_task(self._worker(reply, queue)) for _ in range(min(CONCURRENT_UPLOADS, len(queue)))]
        renew = asyncio.create_task(self._renew(reply))
        try:
            all_stored = all(await asyncio.gather(*sends))
            return all_stored and await self._worker(reply, [root] if root in names else [])
        finally:
            for task in (*sends, renew):
                task.cancel()
            await asyncio.gather(*sends, renew, return_exceptions=True)
            reply.session = ""

    async def _worker(self, reply: OutgoingReply, queue: list[str]) -> bool:
        while queue:
            name = queue.pop()
            while name not in reply.received_objects:
                reply.object_received.clear()
                await reply.object_received.wait()
            answer = await self._centre.push(
                reply.head.run_id,
                reply.session,
                name,
                reply.directory / name,
                before_sending=reply.clearance.before_continuing,
            )
            self._check(answer)
            if answer.status != 200 or not fleet.was_stored(answer.body):
                return False
            reply.session_at = time.monotonic()
            reply.missing = (reply.missing or 1) - 1
        return True

    async def _renew(self, reply: OutgoingReply) -> None:
        """Renew SuperLink's session while objects take longer to upload than the session lasts."""
        while True:
            await asyncio.sleep(SESSION_RENEWAL_S / 8)
            if time.monotonic() - reply.session_at > SESSION_RENEWAL_S:
                with contextlib.suppress(FLError):
                    answer = await self._centre.call("push-messages", reply.announcement, wait_s=CALL_WAIT_S)
                    if answer.status == 200:
                        reply.session, _ = fleet.announced(answer.body)
                        reply.session_at = time.monotonic()

    def _check(self, answer: Response) -> None:
        """Abandon a reply after a permanent error: the run has finished, or the node was replaced."""
        if answer.status != 200 and is_final(answer):
            if self._centre.channel.refused:
                raise RefusedError(self._centre.channel.refused)  # the site is refused, not this reply
            reason = answer.refusal or (RUN_OVER if answer.status == 403 else f"status {answer.status}")
            raise AbandonedError(reason)

    def _write(self, path: Path, content: bytes) -> None:
        part = path.with_name(f".{path.name}.part")
        with writing(path):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            # Not synced: after a power failure the content is checked against its name.
            with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.write(content)
            part.replace(path)

    def _remove(self, reply: OutgoingReply) -> None:
        if self.waiting.pop(reply.head.message_id, None) is None:
            return
        for name in reply.received_objects:
            with contextlib.suppress(OSError):
                self._size -= (reply.directory / name).stat().st_size
        self._size -= reply.file_bytes
        if reply.file is not None:
            reply.file.unlink(missing_ok=True)
        shutil.rmtree(reply.directory, ignore_errors=True)
        reply.clearance.close()
        if not self.waiting:
            self._empty.set()


def pause_s(failures: int) -> float:
    """Return the delay before the next attempt to upload a reply."""
    return backoff_s(failures, 0.2, LONGEST_PAUSE_S) * JITTER.uniform(0.5, 1)


def _head(announcement: bytes) -> fleet.ReplyHead:
    return fleet.reply(fleet.parse("push-messages", announcement, fleet.METHODS))
