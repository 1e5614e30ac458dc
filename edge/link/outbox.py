"""Sends the site's replies from the spool (``edge.spool.inbox``) until the centre settles them.

Each reply has one asyncio task. It uploads the reply's large files, then writes the envelope, with the small files, to
the open ``Exchange`` stream. It repeats both on every new stream and after a ``RETRY``. The files stay on disk until
the settlement, so that they can be uploaded again to a centre that has lost them.

A reply that cannot be delivered is replaced by an error reply, so that the round does not wait for its deadline. So is
one that has no permit, or that the owner no longer allows (``edge.link.clearance``).
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import time
from collections.abc import Callable
from pathlib import Path

from edge.connection.centre import CentreClient
from edge.connection.channel import JITTER, LostError
from edge.connection.files import Files, discard
from edge.link.clearance import Clearance
from edge.spool.inbox import Inbox
from fl.causes import Reason
from fl.errors import FLError, JournalError, RefusedError, StorageError
from fl.flower.wire import heads, messages
from fl.link import link_pb2 as link
from fl.link.waits import GiveUp
from fl.system.backoff import backoff_s
from fl.system.files.digests import is_intact

log = logging.getLogger(__name__)

RETRY_S = 1.0
"""Delay before a reply is sent again after a ``RETRY``."""
UNSENT_S, UNSETTLED_S = 1.0, 15.0
"""How long a reply counts as merely in transit, which causes no report: before and after it is written to a stream."""
MAX_FAILURES = 30
"""Consecutive failed uploads after which a reply is abandoned."""
LONGEST_PAUSE_S = 10.0
SWEEP_EVERY_S = 3600.0
SWEEP_RETRY_S = 60.0


class _AbandonedError(FLError):
    """The centre does not accept a reply's file."""


@dataclasses.dataclass(eq=False, slots=True)
class Stream:
    """The sending side of an open ``Exchange`` stream."""

    frames: asyncio.Queue[link.SiteFrame | None] = dataclasses.field(default_factory=asyncio.Queue)
    """The frames to send; ``None`` ends the stream."""
    inline_bytes: int = 0
    """The size up to which the site accepts inline files, as last announced."""


@dataclasses.dataclass(eq=False, slots=True)
class _Reply:
    message_id: str
    envelope: link.Envelope
    paths: dict[str, Path]
    """Its attachment and object file by digest."""
    size_bytes: int
    delayed_at: float
    """Monotonic time from which the reply counts as delayed, as opposed to merely in transit."""
    clearance: Clearance
    is_loaded: bool = False
    """Whether it was written before the link started, so that the centre may have parts of its files."""
    resend: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    failure: str = ""
    """Why the runner's reply was replaced by an error reply."""
    task: asyncio.Task[None] | None = None


class DirectOutbox:
    """The site's replies that the centre has not settled yet.

    Args:
        inbox: The spool.
        centre: Client for the gateway.
        files: Uploads the large files.
        limit_bytes: The size above which the outbox is full.
        clearance_for: Returns what supervises a reply, given its header.
        on_change: Called when a reply has been abandoned.
    """

    def __init__(
        self,
        inbox: Inbox,
        centre: CentreClient,
        files: Files,
        *,
        limit_bytes: int,
        clearance_for: Callable[[bytes], Clearance],
        on_change: Callable[[], None],
    ) -> None:
        self._inbox, self._centre, self._files = inbox, centre, files
        self._limit_bytes = limit_bytes
        self._clearance_for = clearance_for
        self._on_change = on_change
        self.sent = 0
        """Number of replies that the centre has received since the link started."""
        self.given_up: list[str] = []
        """Reasons for the most recently abandoned replies."""
        self.given_up_causes: list[GiveUp] = []
        """The cause of each."""
        self._replies: dict[str, _Reply] = {}
        self._stream: Stream | None = None
        self._stream_opened = asyncio.Event()

    @property
    def size_bytes(self) -> int:
        """Total size of the waiting replies."""
        return sum(reply.size_bytes for reply in self._replies.values())

    @property
    def is_full(self) -> bool:
        """Whether the waiting replies exceed the size limit."""
        return self.size_bytes > self._limit_bytes

    @property
    def delayed(self) -> int:
        """Number of replies that take unusually long to reach the centre."""
        return sum(reply.delayed_at <= time.monotonic() for reply in self._replies.values())

    def message_ids(self) -> set[str]:
        """Return the ids of the messages whose replies are waiting."""
        return set(self._replies)

    def spooled_message_ids(self) -> set[str]:
        """Return the ids of the messages whose replies are in the spool, also before ``load`` has verified them."""
        return {heads.reply_ids(envelope.head)[1] for envelope in self._inbox.replies()}

    async def sweep_forever(self) -> None:
        """Delete the files that belong to no reply, which a killed runner or a power failure has left."""
        while True:
            with contextlib.suppress(OSError):
                while self._inbox.messages():  # the runner writes a reply's files before the reply
                    await asyncio.sleep(SWEEP_RETRY_S)
                self._files.forget_others({heads.reply_ids(reply.head)[0] for reply in self._inbox.replies()})
            await asyncio.sleep(SWEEP_EVERY_S)

    async def load(self) -> None:
        """Resume the replies of an earlier process. One with a damaged file is dropped, so its message is resent."""
        for envelope in self._inbox.replies():
            reply = self._reply_with_files(envelope, self._clearance_for(envelope.head), is_loaded=True)
            if all([await asyncio.to_thread(_is_intact, path, digest) for digest, path in reply.paths.items()]):
                self._start(reply)
            else:
                log.warning("dropped a reply whose file was damaged by a power failure")
                self._inbox.settle(reply.message_id)

    def collect(self, message_id: str) -> None:
        """Start sending the reply to a message, if the spool has one."""
        if message_id not in self._replies and (envelope := self._inbox.reply_to(message_id)) is not None:
            self._start(self._reply_with_files(envelope, self._clearance_for(envelope.head)))

    def answer_with_error(self, message_id: str, head: bytes, code: int, reason: Reason) -> None:
        """Send an error reply from the link itself. If the disk is full, it is kept only in memory."""
        envelope, clearance = self._store_error(message_id, head, code, reason)
        self._start(self._reply_with_files(envelope, clearance))

    def use(self, stream: Stream | None) -> None:
        """Send all replies on a new stream, or wait for one."""
        self._stream = stream
        if stream is None:
            self._stream_opened.clear()
            return
        self._stream_opened.set()
        for reply in self._replies.values():
            reply.resend.set()

    def settle(self, settlement: link.Settlement) -> None:
        """Apply the centre's answer to a reply."""
        reply = self._replies.get(settlement.message_id)
        if reply is None:
            return
        if settlement.outcome == link.Settlement.RETRY:
            asyncio.get_running_loop().call_later(RETRY_S * JITTER.uniform(0.5, 1), reply.resend.set)
            return
        if settlement.outcome == link.Settlement.REFUSED:
            cause = GiveUp.NOT_NEEDED if settlement.is_unneeded else GiveUp.FAILED
            self._give_up(settlement.reason or "the centre refused it", cause)
        elif settlement.outcome == link.Settlement.RECEIVED:
            if reply.failure:
                self._give_up(reply.failure, GiveUp.FAILED)
            else:
                self.sent += 1
        self._remove(reply)

    def stop(self) -> None:
        """Cancel all uploads. The replies stay on disk and are resumed after a restart."""
        for reply in self._replies.values():
            if reply.task:
                reply.task.cancel()

    def _reply_with_files(self, envelope: link.Envelope, clearance: Clearance, *, is_loaded: bool = False) -> _Reply:
        reply_id, message_id = heads.reply_ids(envelope.head)
        attachment = messages.attachment_digest(envelope.head)
        directory = self._files.directory / "up"
        # Flower copies a message's group_id into its reply, so a reply may name a model that is not its attachment.
        # After a restart, a result's missing file may also have been lost, and ``load`` then drops the reply.
        may_be_lost = is_loaded and not messages.failure_in(envelope.head)
        if not (may_be_lost or (directory / f"{reply_id}.{attachment}").exists()):
            attachment = ""
        digests = filter(None, (attachment, envelope.object_file.digest))
        paths = {digest: directory / f"{reply_id}.{digest}" for digest in digests}
        size_bytes = envelope.ByteSize() + sum(map(_size, paths.values()))
        return _Reply(message_id, envelope, paths, size_bytes, time.monotonic() + UNSENT_S, clearance, is_loaded)

    def _store_error(self, message_id: str, head: bytes, code: int, reason: Reason) -> tuple[link.Envelope, Clearance]:
        envelope = heads.error_envelope(head, code, reason)
        clearance = self._clearance_for(envelope.head)
        try:
            clearance.permit_error()
            self._inbox.answer(message_id, envelope)
        except StorageError as err:
            log.warning("an error reply is kept only in memory: %s", err.message)
            self._inbox.cancel(message_id)
        return envelope, clearance

    def _start(self, reply: _Reply) -> None:
        if reply.message_id not in self._replies:
            self._replies[reply.message_id] = reply
            reply.clearance.has_begun = reply.is_loaded
            reply.task = asyncio.create_task(self._deliver_while_allowed(reply))

    def _remove(self, reply: _Reply) -> None:
        del self._replies[reply.message_id]
        if reply.task:
            reply.task.cancel()
        self._discard(reply)

    def _discard(self, reply: _Reply) -> None:
        for path in reply.paths.values():
            discard(path)
        self._inbox.settle(reply.message_id)
        reply.clearance.close()

    def _give_up(self, reason: str, cause: GiveUp) -> None:
        self.given_up = [*self.given_up[-9:], reason]
        self.given_up_causes = [*self.given_up_causes[-9:], cause]
        log.info("a reply was abandoned: %s", reason)
        self._on_change()

    async def _deliver_while_allowed(self, reply: _Reply) -> None:
        refusal = await reply.clearance.supervise(lambda: self._deliver(reply))
        assert refusal  # only cancelling this task ends a delivery
        self._replace(reply, messages.REFUSED, refusal)
        await self._deliver(reply)

    async def _deliver(self, reply: _Reply) -> None:
        """Send a reply on each new stream and after each ``RETRY``, until its settlement cancels this task."""
        is_first_attempt = not reply.clearance.has_begun
        failures = 0
        while True:
            await self._stream_opened.wait()
            try:
                is_sent = await self._send(reply, is_first_attempt=is_first_attempt)
                if is_sent:
                    failures = 0
                    await reply.resend.wait()
                elif not self._centre.limits.closed():  # otherwise the owner's limits have paused the upload
                    failures += 1
                    if failures > MAX_FAILURES:
                        raise _AbandonedError(f"the centre did not accept its file after {failures} attempts")
                    await asyncio.sleep(_pause_s(failures))
            except LostError:
                await asyncio.sleep(JITTER.uniform(0.05, 0.2))
            except (RefusedError, _AbandonedError) as err:
                if self._centre.channel.refused:  # the site is refused, not the reply, and may be approved again
                    await asyncio.sleep(_pause_s(MAX_FAILURES))
                else:
                    self._replace_with_error(reply, err.message)
            except Exception as err:  # if this task died, the reply would silently block the site
                log.warning("sending a reply failed: %r", err)
                reason = "its file cannot be read" if isinstance(err, OSError) else "an internal error in the link"
                self._replace_with_error(reply, reason)
                await asyncio.sleep(_pause_s(1))
            is_first_attempt = False

    async def _send(self, reply: _Reply, *, is_first_attempt: bool) -> bool:
        """Upload a reply's large files and write its envelope to the stream. Return whether the uploads completed."""
        frame = link.SiteFrame(reply=reply.envelope)
        for digest, path in reply.paths.items():
            if path.stat().st_size <= self._centre.limits.inline_bytes():
                frame.reply.files[digest] = path.read_bytes()
                continue
            is_uploaded = await self._files.send(
                reply.message_id,
                path,
                is_first_attempt=is_first_attempt,
                before_sending=reply.clearance.before_sending,
            )
            if not is_uploaded:
                return False
        await self._write_frame(reply, frame, is_first_attempt=is_first_attempt)
        return True

    async def _write_frame(self, reply: _Reply, frame: link.SiteFrame, *, is_first_attempt: bool) -> None:
        limits = self._centre.limits
        # The objects in an envelope are small enough to ignore windows and budgets, so a refusal always leaves.
        size_bytes = frame.ByteSize()
        await limits.up.acquire(size_bytes)
        while True:
            await self._stream_opened.wait()
            await reply.clearance.before_sending()
            if self._stream is not None:  # it may have closed while the permit was checked
                break
        limits.count(up=size_bytes)
        if is_first_attempt and time.monotonic() < reply.delayed_at:
            reply.delayed_at = time.monotonic() + UNSETTLED_S
        reply.resend.clear()
        self._stream.frames.put_nowait(frame)

    def _replace_with_error(self, reply: _Reply, reason: str) -> None:
        """Replace a reply. The failure is recorded only if the centre still needs a reply, which it settles next."""
        self._replace(reply, messages.CRASHED, Reason(f"the site could not deliver its reply: {reason}"))
        reply.failure = reply.failure or reason

    def _replace(self, reply: _Reply, code: int, reason: Reason) -> None:
        self._discard(reply)
        head = heads.message_answered_by(reply.envelope.head)
        reply.envelope, reply.clearance = self._store_error(reply.message_id, head, code, reason)
        reply.paths = {}
        reply.size_bytes = reply.envelope.ByteSize()


def _pause_s(failures: int) -> float:
    return backoff_s(failures, 0.2, LONGEST_PAUSE_S) * JITTER.uniform(0.5, 1)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _is_intact(path: Path, digest: str) -> bool:
    try:
        return is_intact(path, digest)
    except JournalError:
        return False
