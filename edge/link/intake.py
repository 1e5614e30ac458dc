"""Prepares the site's messages for the runner, and ensures that each gets a reply.

::

    arrived ──► policy check ──► downloads started ──► run, study and app stored ──► in the inbox ──► answered
                     │                                          │                         │
                     └── refused ──────── an error reply from the link ── failed ─────────┘ the runner is down

Only a run's first message costs round trips: ``get-run``, and ``get-fab`` unless the app is cached. Files are
downloaded meanwhile. A message that is still being prepared exists only in memory; after a restart of the link it is
not listed as held, so the gateway sends it again.

A message whose ServerApp is interrupted is cancelled, unless its task is running and a resumed run could use the reply.
It is then an *orphan*: its task ends as usual, the runner stores the reply, and the link does not send it. An orphan is
cancelled when the centre says that its run will not resume, or when the resumed run asks for other work.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import logging

from edge.connection.centre import CentreClient, is_final
from edge.connection.channel import JITTER, LostError
from edge.connection.files import Files
from edge.link.outbox import DirectOutbox
from edge.link.policy_check import InvalidStudyError, PolicyCheck, study_of
from edge.link.status import Status
from edge.spool import datagrams, standby, stored_replies, studies
from edge.spool.inbox import Inbox
from fl.causes import Cause, Reason
from fl.errors import FLError, RefusedError, StorageError
from fl.flower.wire import fleet, heads, messages
from fl.flower.wire.work import work_of
from fl.link import link_pb2 as link
from fl.link.files import DIGEST, DamagedError
from fl.system.files.file_errors import lacks_space
from fl.system.files.hashes import FILE_DIGEST

log = logging.getLogger(__name__)

POLL_S = 1.0
"""Interval at which the spool and the runner are checked while a message is unanswered."""
RUNNER_DOWN_S = 60.0
"""Total time for which a message waits while no runner process exists."""
OUTBOX_POLL_S = 0.1


class _FailedError(FLError):
    """A message cannot be prepared. The text may leave the site."""


@dataclasses.dataclass(eq=False, slots=True)
class _Message:
    pending: fleet.PendingMessage
    task: asyncio.Task[None]
    work: tuple[str, ...]
    stage: str
    """The stage of a secure round, if any."""
    is_in_inbox: bool = False
    is_orphan: bool = False
    continues: str = ""
    """The orphan that does this message's work."""

    def repeats(self, earlier: _Message) -> bool:
        """Return whether it asks for the same work, or opens a secure attempt that may use that work's update."""
        if (earlier.stage, self.stage) == ("mask", "advertise"):
            return messages.round_of(earlier.pending.head) == messages.round_of(self.pending.head)
        return earlier.work == self.work


class Intake:
    """The site's unanswered messages.

    Args:
        inbox: The spool.
        centre: Client for the gateway.
        files: Stores and downloads the messages' files.
        replies: Sends the replies.
        status: Records activity, refusals and failures.
    """

    def __init__(self, inbox: Inbox, centre: CentreClient, files: Files, replies: DirectOutbox, status: Status) -> None:
        self._inbox, self._centre, self._files, self._replies, self._status = inbox, centre, files, replies, status
        self._policy = PolicyCheck(centre, files, status)
        self._runner = status.home.runner_socket
        self._messages: dict[str, _Message] = {}
        self.interruptions = 0
        """Increases whenever the work that the site keeps may have become unwanted."""

    def message_ids(self) -> set[str]:
        """Return the ids of the messages that are being prepared, are waiting or are running."""
        return set(self._messages)

    def unanswered(self) -> dict[str, bool]:
        """Return for each of those messages whether the runner can take it."""
        return {message_id: message.is_in_inbox for message_id, message in self._messages.items()}

    def orphaned_runs(self) -> list[int]:
        """Return the Flower runs of the orphans."""
        return [message.pending.run_id for message in self._messages.values() if message.is_orphan]

    def task_of(self, message_id: str) -> str:
        """Return the message whose task does a message's work: an orphan, or the message itself."""
        message = self._messages.get(message_id)
        return message.continues if message and message.continues in self._messages else message_id

    def load(self) -> None:
        """Resume the downloads and the supervision of the messages that an earlier link process accepted."""
        for envelope in self._inbox.messages():
            if (pending := heads.pending_message(envelope.head)).message_id not in self._messages:
                self._start(pending, envelope, is_in_inbox=True)

    def accept(self, envelope: link.Envelope) -> None:
        """Start preparing a message, unless the site already holds it."""
        try:
            pending = heads.pending_message(envelope.head)
        except RefusedError as err:
            log.warning("ignored a message: %s", err.message)
            return
        if known := self._messages.get(pending.message_id):
            known.is_orphan = False  # its ServerApp was only slow to reconnect
        self._replies.collect(pending.message_id)  # an answered message must not run again
        if pending.message_id not in self._messages and pending.message_id not in self._replies.message_ids():
            self._start(pending, envelope, is_in_inbox=False)

    def collect(self, message_id: str) -> None:
        """Send the runner's reply to a message, if it is ready."""
        if (message := self._messages.get(message_id)) and message.is_orphan:
            if self._inbox.is_answered(message_id):
                self.cancel(message_id)
            return
        self._replies.collect(message_id)
        if message_id in self._replies.message_ids():
            self._forget(message_id)

    def abandon(self, message_id: str, reason: Reason) -> None:
        """Send an error reply to a message for which the runner cannot write one."""
        self.collect(message_id)
        if (message := self._messages.get(message_id)) is not None:
            self._fail(message.pending, reason)

    def withdraw(self, message_id: str) -> None:
        """Cancel a message that its ServerApp no longer needs, and the orphan that does its work."""
        for withdrawn in (message_id, self.task_of(message_id)):  # in this order, or the runner could start it
            self.cancel(withdrawn)

    def interrupt(self, message_id: str) -> None:
        """Cancel a message whose ServerApp is gone, or make it an orphan."""
        if message_id in self._messages and self._inbox.is_resumable(message_id):
            self._messages[message_id].is_orphan = True
        else:
            self.cancel(message_id)
        self._note_interruption()

    def cancel_orphans(self, run_id: int) -> None:
        """Cancel the orphans of a Flower run, except one whose repetition would then start the work again."""
        awaited = {message.continues for message in self._messages.values()}
        for message_id, message in list(self._messages.items()):
            if message.is_orphan and message.pending.run_id == run_id and message_id not in awaited:
                self.cancel(message_id)

    def _note_interruption(self) -> None:
        self.interruptions += 1
        self._status.has_requests.set()

    def cancel(self, message_id: str) -> None:
        """Remove a message that needs no reply, which makes the runner stop its task."""
        is_unanswered = message_id in self._messages
        self._forget(message_id)
        self._inbox.cancel(message_id)
        if is_unanswered:
            if not self._messages:
                self._files.protect(())
            datagrams.send(self._runner, {"inbox": message_id})

    def end_run(self, run_id: int) -> None:
        """Cancel a run's unanswered messages except its orphans, and delete its context."""
        for message_id, message in list(self._messages.items()):
            if message.pending.run_id == run_id and not message.is_orphan:
                self.cancel(message_id)
        self._inbox.end_run(run_id, keep=self._messages.keys())
        self._note_interruption()
        self._status.end_run(run_id)
        if not self._messages:
            self._files.protect(())

    def stop(self) -> None:
        """Cancel all background work. The messages in the inbox stay there."""
        for message in self._messages.values():
            message.task.cancel()

    def _start(self, pending: fleet.PendingMessage, envelope: link.Envelope, *, is_in_inbox: bool) -> None:
        self._status.set_run(pending.run_id, is_busy=True)
        task = asyncio.create_task(self._handle(pending, envelope, is_in_inbox=is_in_inbox))
        work = work_of(envelope.head, pending.message_id, envelope.objects)
        self._messages[pending.message_id] = _Message(pending, task, work, "" if envelope.is_query else envelope.stage)
        self._status.has_requests.set()

    def _forget(self, message_id: str) -> None:
        if (message := self._messages.pop(message_id, None)) is not None:
            if message.task is not asyncio.current_task():
                message.task.cancel()
            if not self._messages:
                self._status.set_run(message.pending.run_id, is_busy=False)

    async def _handle(self, pending: fleet.PendingMessage, envelope: link.Envelope, *, is_in_inbox: bool) -> None:
        """Take a message from its arrival to its reply. Any failure becomes an error reply."""
        try:
            if is_in_inbox:
                self._protect_files(envelope)
                with contextlib.suppress(RefusedError):  # already accepted; this restores the transfer's estimate
                    self._files.admit(envelope)
                self._start_downloads(pending, envelope)
            else:
                refusal = await self._admit(pending, envelope)
                if refusal:
                    self._answer_with_error(pending, messages.REFUSED, refusal)
                    return
            self._messages[pending.message_id].is_in_inbox = True
            await self._await_reply(pending)
        except (_FailedError, InvalidStudyError, DamagedError) as err:
            self._fail(pending, Reason(err.message))
        except (StorageError, OSError) as err:  # the details have local paths, so only the owner gets them
            reason = Reason("the site cannot store the message; see the site's log")
            if lacks_space(err):
                reason = Reason("the message cannot be written to the site's disk", Cause.DISK_FULL)
            self._fail(pending, reason, detail=str(err))
        except Exception as err:  # if this task died, the message would wait for its deadline
            log.exception("preparing a message failed")
            self._fail(pending, Reason("an internal error in the site's link"), detail=repr(err))

    async def _admit(self, pending: fleet.PendingMessage, envelope: link.Envelope) -> Reason | None:
        """Put a message into the inbox, retrying while the centre is unreachable. Return the reason for a refusal."""
        while self._replies.is_full:
            await asyncio.sleep(OUTBOX_POLL_S)
        while True:
            try:
                try:
                    await self._prepare(pending, envelope)
                except DamagedError:  # a RefusedError, but not the owner's refusal
                    raise
                except RefusedError as err:
                    return await self._policy.refuse(pending, err)
            except InvalidStudyError:
                raise
            except LostError:
                await asyncio.sleep(JITTER.uniform(0.1, 0.5))
            else:
                return None

    async def _prepare(self, pending: fleet.PendingMessage, envelope: link.Envelope) -> None:
        """Check a message against the owner's limits, fetch what its task needs, and put it into the inbox."""
        if envelope.object_file.digest and not DIGEST.fullmatch(envelope.object_file.digest):
            raise _FailedError("the name of the message's object file is not a SHA-256 digest")
        self._protect_files(envelope)
        await self._policy.check(envelope)
        self._start_downloads(pending, envelope)  # before the round trips, so that they overlap
        app_digest = await self._store_run(pending)
        if not self._inbox.has_app(app_digest):
            bundle = await self._download_app(pending, app_digest)
            self._inbox.store_app(app_digest, bundle)
        is_resumed = self._take_over_resumed_run(self._messages[pending.message_id])
        self._inbox.put(envelope, is_next=is_resumed)
        self._wake_runner(pending.message_id)

    def _wake_runner(self, message_id: str) -> None:
        """Notify the runner, and have it started if it was stopped for being idle."""
        datagrams.send(self._runner, {"inbox": message_id})
        if standby.marker(self._status.home, standby.RUNNER).exists():
            standby.notify(self._status.home)

    def _take_over_resumed_run(self, message: _Message) -> bool:
        """Interrupt the messages that a resumed run has sent under an earlier id. Return whether a task continues.

        This only decides what keeps running. The runner decides whether a stored reply answers the new message.
        """
        home = self._status.home
        run_id = message.pending.run_id
        others = {key: other for key, other in self._messages.items() if other.pending.run_id != run_id}
        name = stored_replies.run_name(home, run_id) if others else ""
        is_continuing = False
        for earlier_id, earlier in others.items():
            if not name or stored_replies.run_name(home, earlier.pending.run_id) != name:
                continue
            self.interrupt(earlier_id)
            if message.repeats(earlier) and earlier.is_orphan:
                message.continues = earlier_id
            elif not messages.type_of(message.pending.head).startswith("query"):  # a probe precedes the repetition
                self.cancel(earlier_id)
            is_continuing = is_continuing or earlier_id in self._messages
        return is_continuing

    def _protect_files(self, envelope: link.Envelope) -> None:
        digests = [*_required_digests(envelope), envelope.prefetch.digest]
        base = envelope.transfer.base
        # A base is protected until it is unpacked, because its download can outlast a message.
        if DIGEST.fullmatch(base) and not (self._status.home.bases / base).is_dir():
            digests.append(base)
        self._files.protect(filter(None, digests))
        self._files.note_difference(envelope.transfer.difference)

    def _start_downloads(self, pending: fleet.PendingMessage, envelope: link.Envelope) -> None:
        """Move the envelope's inline files into the cache, and start downloading its other files."""
        required = _required_digests(envelope)
        ahead = envelope.prefetch
        for digest in {*required, ahead.digest}.intersection(envelope.files):
            self._files.store(digest, envelope.files[digest])
        envelope.ClearField("files")
        for digest in required:
            self._files.prefetch(pending.message_id, digest)
        if FILE_DIGEST.fullmatch(ahead.digest) and self._files.may_prefetch(ahead.digest, ahead.size_bytes):
            self._files.prefetch(pending.message_id, ahead.digest, is_required=False)

    async def _store_run(self, pending: fleet.PendingMessage) -> str:
        """Store a message's run and study, unless they are stored, and return the digest of the run's app."""
        if self._inbox.has_run(pending.run_id) and (body := self._inbox.run(pending.run_id)):
            return fleet.app_of(body)
        response = await self._policy.get_run(pending)
        if response.status != 200:
            raise _FailedError(f"the site could not fetch the run: {response.refusal or f'status {response.status}'}")
        studies.store(self._status.home, pending.run_id, study_of(response))
        self._inbox.store_run(pending.run_id, response.body)
        return fleet.app_of(response.body)

    async def _download_app(self, pending: fleet.PendingMessage, digest: str) -> bytes:
        """Return a run's app.

        Raises:
            RefusedError: If its digest differs from the run's.
        """
        try:
            response = await self._centre.pull("get-fab", heads.get_fab(pending, digest))
        except RefusedError as err:
            if self._centre.channel.refused:  # the site is refused, not the call, and may be approved again
                raise LostError(err.message) from err
            raise _FailedError(f"the site could not fetch the app: {err.message}") from err
        if response.status != 200:
            if self._centre.channel.refused or not is_final(response):
                raise LostError(response.refusal)
            raise _FailedError(f"the site could not fetch the app: {response.refusal or f'status {response.status}'}")
        bundle = heads.bundle_of(response.body)
        if (actual := hashlib.sha256(bundle).hexdigest()) != digest:
            raise RefusedError(f"the received app is {actual}, but the run names {digest}")
        return bundle

    async def _await_reply(self, pending: fleet.PendingMessage) -> None:
        """Wait for the runner's reply, in case its notification is lost. ``collect`` cancels this task."""
        down_s = 0.0
        while down_s < RUNNER_DOWN_S:
            await asyncio.sleep(POLL_S)
            is_waiting = self._inbox.has_message(pending.message_id)  # first, because the reply is written first
            self.collect(pending.message_id)
            if pending.message_id not in self._messages:
                return
            if not is_waiting:
                raise _FailedError("the message or its reply was lost from the site's disk")
            if not datagrams.has_receiver(self._runner):
                down_s += POLL_S  # never reset, so that it also catches a runner that keeps crashing
        raise _FailedError(f"the site's runner has been down for {RUNNER_DOWN_S:g} s")

    def _fail(self, pending: fleet.PendingMessage, reason: Reason, *, detail: str = "") -> None:
        full_reason = ": ".join(filter(None, (reason.text, detail)))
        log.warning("a message of run %d has failed: %s", pending.run_id, full_reason)
        self._status.fail(full_reason, pending.run_id)
        self._answer_with_error(pending, messages.CRASHED, reason)

    def _answer_with_error(self, pending: fleet.PendingMessage, code: int, reason: Reason) -> None:
        self._forget(pending.message_id)
        self._replies.answer_with_error(pending.message_id, pending.head, code, reason)


def _required_digests(envelope: link.Envelope) -> list[str]:
    return [digest for digest in (messages.attachment_digest(envelope.head), envelope.object_file.digest) if digest]
