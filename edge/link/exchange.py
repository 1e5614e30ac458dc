"""Keeps one ``Exchange`` stream open, which carries the site's messages and replies.

Messages go to ``edge.link.intake``, and replies come from ``edge.link.outbox``; both outlive the
streams. Each new stream starts with the ids of the messages that the site holds. The gateway then sends the other
unanswered messages again, and cancels the held ones that no run needs.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import AsyncIterable, AsyncIterator
from typing import Any

from edge.connection.centre import CentreClient
from edge.connection.channel import JITTER, LostError
from edge.connection.files import Files
from edge.link.intake import Intake
from edge.link.outbox import Stream
from edge.link.status import Status
from edge.owner.egress import ledger_guard
from edge.spool import standby
from edge.spool.inbox import Inbox
from fl.errors import RefusedError
from fl.flower.wire import heads
from fl.link import link_pb2 as link
from fl.link import marks
from fl.system.backoff import backoff_s

log = logging.getLogger(__name__)

POLL_S = 1.0
"""Interval at which changes of the owner's limits and the end of a quarantine are noticed."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.1, 5.0
"""Delays before a stream is opened again. The delay doubles while streams end soon after they are opened."""


class ExchangeClient:
    """The site's end of the message stream.

    Args:
        centre: Client for the gateway.
        files: Transfers the files of messages and replies.
        status: The link's status, with the state directory and the outbox.
    """

    def __init__(self, centre: CentreClient, files: Files, status: Status) -> None:
        self._centre, self._channel, self._home = centre, centre.channel, status.home
        self._has_requests = status.has_requests
        self.replies = status.outbox
        self.intake = Intake(Inbox(status.home), centre, files, self.replies, status)
        self._sent_marks: dict[str, dict[str, str]] = {}
        """The marks that were sent with each reply on the current stream, by message id."""

    async def run(self) -> None:
        """Resume the work of an earlier link process, and keep a stream open until cancelled."""
        retries, is_loaded = 0, False
        try:
            while True:
                began = time.monotonic()
                self._centre.node_activated.clear()
                try:
                    if not is_loaded:
                        self.intake.load()  # before the replies, because the runner may answer a message at any moment
                        await self.replies.load()
                        self._has_requests.set()
                        is_loaded = True
                    await self._use_connection()
                except LostError as err:
                    log.debug("the message stream ended: %s", err.message)
                except RefusedError as err:
                    log.warning("the centre refused the message stream: %s", err.message)
                except Exception:  # if this task died, the site would silently get no messages
                    log.exception("the message stream failed")
                if time.monotonic() - began > LONGEST_PAUSE_S:
                    retries = 0
                pause_s = backoff_s(retries, FIRST_PAUSE_S, LONGEST_PAUSE_S)
                with contextlib.suppress(TimeoutError):  # the gateway ends the stream of a node that is not registered
                    async with asyncio.timeout(pause_s * JITTER.uniform(0.5, 1)):
                        await self._centre.node_activated.wait()
                retries += 1
        finally:
            self.intake.stop()
            self.replies.stop()

    async def _use_connection(self) -> None:
        """Wait for a connection, and return when it or its stream has ended."""
        async with self._channel.calling() as stub:
            connection = self._channel.connection
            assert connection is not None
            while self._channel.refused and not connection.lost.is_set():
                await asyncio.sleep(POLL_S)
            if connection.lost.is_set():
                return
            stream = Stream()
            call = stub.Exchange(self._frames(stream))
            self._open(stream)
            reading, lost = asyncio.create_task(self._read(call)), asyncio.create_task(connection.lost.wait())
            try:
                await self._announce_limits(stream, until={reading, lost})
                if reading.done():
                    reading.result()
            finally:
                self.replies.use(None)
                stream.frames.put_nowait(None)  # gRPC does not cancel its task that waits for the next frame
                for running in (reading, lost, call):
                    running.cancel()

    def _open(self, stream: Stream) -> None:
        held = sorted(self.intake.message_ids() | self.replies.message_ids())
        opening = link.OpenExchange(signature=self._centre.signature(), held=held, headers=self._centre.versions)
        stream.inline_bytes = self._centre.limits.inline_bytes()
        stream.frames.put_nowait(link.SiteFrame(open=opening, inline_bytes=stream.inline_bytes))
        self._sent_marks.clear()
        self.replies.use(stream)

    async def _announce_limits(self, stream: Stream, *, until: set[asyncio.Task[Any]]) -> None:
        """Announce each change of the size up to which files may be inline, until one of the tasks ends."""
        while not any(task.done() for task in until):
            await asyncio.wait(
                until, timeout=standby.interval_s(self._home, POLL_S), return_when=asyncio.FIRST_COMPLETED
            )
            if (inline_bytes := self._centre.limits.inline_bytes()) != stream.inline_bytes:
                stream.inline_bytes = inline_bytes
                stream.frames.put_nowait(link.SiteFrame(inline_bytes=inline_bytes))

    async def _frames(self, stream: Stream) -> AsyncIterator[link.SiteFrame]:
        """Yield the frames to send. A reply carries the site's marks, so that the centre has them without a report."""
        while (frame := await stream.frames.get()) is not None:
            if frame.HasField("reply"):
                _, message_id = heads.reply_ids(frame.reply.head)
                self._sent_marks[message_id] = ledger_guard.marks_for_centre(self._home)
                frame.ledger_marks.update(self._sent_marks[message_id])
            yield frame

    async def _read(self, call: AsyncIterable[link.CentreFrame]) -> None:
        limits = self._centre.limits
        async for frame in call:
            self._channel.last_contact_s = time.time()
            for settlement in frame.settlements:
                self._settle(settlement)
            for run_id in frame.ended_runs:
                self.intake.end_run(run_id)
            if frame.expects_run:
                with contextlib.suppress(RefusedError):  # a site that would refuse the run's messages stays in standby
                    limits.check_new_work()
                    standby.announce_run(self._home)
            if frame.HasField("message"):
                size_bytes = frame.message.ByteSize()
                limits.count(down=size_bytes - sum(map(len, frame.message.files.values())))  # Files counts those
                self.intake.accept(frame.message)
                await limits.down.acquire(size_bytes)

    def _settle(self, settlement: link.Settlement) -> None:
        self.replies.settle(settlement)
        if settlement.outcome == link.Settlement.RETRY:
            return
        if settlement.is_interrupted:
            self.intake.interrupt(settlement.message_id)
        elif settlement.outcome == link.Settlement.CANCELLED:
            self.intake.withdraw(settlement.message_id)
        else:
            self.intake.cancel(settlement.message_id)
        sent = self._sent_marks.pop(settlement.message_id, None)
        if sent and settlement.outcome == link.Settlement.RECEIVED and self._channel.stored_marks:
            self._channel.stored_marks = json.dumps(marks.highest(marks.parse(self._channel.stored_marks), sent))
