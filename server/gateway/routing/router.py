"""Queue the ServerApps' messages for their nodes, and pass the replies back.

``exchange`` connects the sites' streams to the router, and ``serverapps`` the ServerApps' connections. No method
awaits, so each one is atomic on the event loop. A message passes through these states:

========= =========================================== =========================================================
state     entered when                                while in this state
========= =========================================== =========================================================
queued    the ServerApp submitted it                  it waits for the node's stream and for its run's turn
in flight it was sent, or the site lists it as held   a new stream that does not list it queues it again
answered  a valid reply arrived, or delivery failed   the outcome is written to each connection that submits it
removed   the ServerApp acknowledged or cancelled it  the site is sent a settlement, and deletes its reply
========= =========================================== =========================================================

Nothing is stored, because recovery is end to end: after a restart of the gateway, each ServerApp submits its unanswered
messages again, and each site lists the messages that it holds and resends its replies. They reconnect in any order, so
for ``nodes.RECOVERY_S`` an unknown message is neither accepted nor cancelled.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping

from fl.errors import RefusedError, StorageError
from fl.flower.wire import messages, metadata
from fl.link import link_pb2 as link
from fl.link.envelope import INLINE_FILE_BYTES
from fl.link.files import DIGEST
from fl.protocol.activity import State
from fl.system.files.hashes import FILE_DIGEST
from server.gateway.counters import Counters
from server.gateway.files import Files
from server.gateway.leases import SIGNATURE_REUSE_S
from server.gateway.nodes import Node, Nodes
from server.gateway.routing import replies
from server.gateway.routing.mailboxes import Connection, DirectMessage, Mailbox, Run
from server.settings.gateway import MIB, GatewayConfig

log = logging.getLogger(__name__)

RETRY, RECEIVED = link.Settlement.RETRY, link.Settlement.RECEIVED
CANCELLED, REFUSED = link.Settlement.CANCELLED, link.Settlement.REFUSED

TICK_S = 0.5
RECONNECT_S = 5.0
"""A run ends if its ServerApp stays disconnected for this long."""
_ANNOUNCE_FOR_S = 60.0
"""How long the notice of a starting run waits for a site's stream, as after a restart of the centre."""

MAX_DELIVERIES = 3
"""How often a message is sent to a site that keeps losing it."""
MAX_MESSAGE_BYTES = 512 * MIB
"""Limit on the memory for one run's messages. Further messages fail."""
MAX_OUTCOME_BYTES = 256 * MIB
"""Limit on the replies that a ServerApp has not acknowledged. Beyond it, the run's messages stay queued."""
OVERHEAD_BYTES = 2048
"""Approximate memory for the bookkeeping of one message."""
BATCH_BYTES = 4 * MIB
MAX_REMEMBERED_RUNS = 1024


class Router:
    """Routes the messages and replies of all runs.

    Args:
        config: Provides the timeout for silent sites.
        nodes: The nodes and their mailboxes.
        files: Reads and writes inline files.
        counters: Counts the transferred bytes and the refusals.
    """

    def __init__(self, config: GatewayConfig, nodes: Nodes, files: Files, counters: Counters) -> None:
        self._config, self._nodes, self._files, self._counters = config, nodes, files, counters
        self._runs: dict[int, Run] = {}
        self._synced: set[int] = set()
        self._ended: dict[int, None] = {}
        self._announced_until: dict[str, float] = {}
        self._started_at = time.monotonic()
        self._replies = 0
        self.is_closed = False
        """Whether the gateway is stopping."""

    def has_run(self, run_id: int) -> bool:
        """Return whether a run's ServerApp is connected, or is expected to reconnect."""
        return run_id in self._runs

    def is_alive(self, run_id: int) -> bool:
        """Return whether a run's ServerApp is connected and is not exiting."""
        run = self._runs.get(run_id)
        return run is not None and run.connection is not None and not run.is_closing

    def run_ids(self) -> Collection[int]:
        """Return the runs for which ``has_run`` holds."""
        return self._runs.keys()

    def set_states(self, by_run: Mapping[int, dict[str, State]]) -> None:
        """Replace the states of all runs' messages, and have the changes sent to the ServerApps."""
        for run in self._runs.values():
            states = by_run.get(run.run_id, {})
            if states != run.states:
                run.states = states
                run.wake()

    def statistics(self) -> dict[str, int]:
        """Return the router's fields of the readiness endpoint."""
        return {
            "direct_sites": sum(mailbox.stream is not None for mailbox in self._nodes.mailboxes.values()),
            "direct_runs": len(self._runs),
            "direct_messages": sum(len(run.messages) for run in self._runs.values()),
            "direct_replies": self._replies,
        }

    def nodes_changed(self) -> None:
        """Notify the ServerApps that a node went online or offline, or that its state changed."""
        for run in self._runs.values():
            run.nodes_changed = True
            run.wake()

    def close(self) -> None:
        """End all streams and connections without settling anything, so that the next gateway process continues."""
        self.is_closed = True
        streams = [mailbox.stream for mailbox in self._nodes.mailboxes.values()]
        for connection in filter(None, [*streams, *(run.connection for run in self._runs.values())]):
            connection.closed.set()

    # ---- ServerApps ----

    def connect(self, run_id: int) -> tuple[Run, Connection]:
        """Register a ServerApp's connection, which replaces an earlier one of the run."""
        run = self._runs.setdefault(run_id, Run(run_id))
        if run.connection:
            run.connection.closed.set()
        run.connection, run.unconfirmed = Connection(), set(run.messages)
        run.unsent.clear()
        run.sent_states = {}
        run.is_closing = False
        run.wake()
        return run, run.connection

    def disconnect(self, run: Run, connection: Connection) -> None:
        """Record that a ServerApp's connection has ended."""
        if run.connection is connection:
            run.connection, run.disconnected_at = None, time.monotonic()
            for mailbox in run.mailboxes:  # it may be waiting for this run's next stage
                mailbox.wake()

    def from_serverapp(self, run: Run, frame: link.GridFrame) -> None:
        """Apply a ServerApp's frame.

        Raises:
            RefusedError: If a message is malformed, or belongs to another run.
        """
        run.is_closing = run.is_closing or frame.is_closing
        for message_id in frame.received:
            if message := run.messages.get(message_id):
                self._remove(message, RECEIVED)
        for envelope in frame.messages:
            self._submit(run, envelope)
        for message_id in frame.cancelled:
            if message := run.messages.get(message_id):
                self._remove(message, CANCELLED)
        if frame.is_synced:
            for message_id in run.unconfirmed & run.messages.keys():  # its acknowledgement or cancellation was lost
                message = run.messages[message_id]
                self._remove(message, RECEIVED if message.outcome else CANCELLED)
            run.unconfirmed.clear()
            if self._nodes.is_recovering:
                self._synced.add(run.run_id)

    def for_serverapp(self, run: Run) -> link.GatewayFrame | None:
        """Return the next frame for a ServerApp, if there is anything to send."""
        states = run.take_changed_states()
        if not (run.unsent or run.nodes_changed or states):
            return None
        frame = link.GatewayFrame(nodes_changed=run.nodes_changed)
        frame.states.update(states)
        run.nodes_changed = False
        batch = []
        batch_bytes = 0
        for message in run.unsent.values():
            batch.append(message)
            batch_bytes += message.outcome_bytes
            if batch_bytes > BATCH_BYTES:
                break
        for message in batch:
            del run.unsent[message.message_id]
            if isinstance(message.outcome, link.Envelope):
                frame.replies.append(message.outcome)
            elif message.outcome is not None:
                frame.undeliverable.append(message.outcome)
        return frame

    def _submit(self, run: Run, submitted: link.Envelope) -> None:
        head = metadata.parse(submitted.head)
        if known := run.messages.get(head.message_id):
            if head.message_id in run.unconfirmed and known.outcome is not None:
                run.unsent[head.message_id] = known
                run.wake()
            run.unconfirmed.discard(head.message_id)
            return
        envelope = link.Envelope()
        envelope.CopyFrom(submitted)  # a reference would keep the whole frame in memory
        message = DirectMessage(head, envelope, envelope.ByteSize() + OVERHEAD_BYTES)
        if head.run_id != run.run_id:
            raise RefusedError(f"a message of run {head.run_id} was submitted for run {run.run_id}")
        if not (DIGEST.fullmatch(head.message_id) and all(map(FILE_DIGEST.fullmatch, message.downloads))):
            raise RefusedError("the ID of a message or the digest of its file is not a SHA-256")
        if envelope.transfer.base and not DIGEST.fullmatch(envelope.transfer.base):
            raise RefusedError("the digest of a message's base is not a SHA-256")
        run.messages[head.message_id] = message
        run.unconfirmed.discard(head.message_id)
        run.message_bytes += message.size_bytes
        mailbox = self._nodes.mailbox(head.dst_node_id)
        mailbox.queue[head.message_id] = message
        if head.message_id in mailbox.unclaimed:
            mailbox.unclaimed.remove(head.message_id)
            self._mark_in_flight(mailbox, message)
        if run.run_id in self._ended:
            reason = (
                "the ServerApp was disconnected from the gateway for too long, and the sites have deleted its state"
            )
            self._fail(message, messages.UNAVAILABLE, reason)
        elif run.message_bytes > MAX_MESSAGE_BYTES:
            reason = f"the run's unanswered messages exceed {MAX_MESSAGE_BYTES // MIB} MiB; wait for replies first"
            self._fail(message, messages.UNAVAILABLE, reason)
        else:
            self._check_message(mailbox, message)
        mailbox.wake()

    # ---- sites ----

    def open(self, node: Node, held: Collection[str]) -> Connection:
        """Register a site's stream, which replaces an earlier one.

        Args:
            node: The site's node.
            held: IDs of the messages that the site is executing or has a reply to.
        """
        mailbox, held = node.mailbox, set(held)
        if mailbox.stream:
            mailbox.stream.closed.set()
        mailbox.stream, mailbox.inline_bytes, mailbox.last_attachment = Connection(), 0, ""
        mailbox.settlements = {
            message_id: settlement
            for message_id, settlement in mailbox.settlements.items()
            if message_id in held and settlement.outcome != RETRY
        }
        mailbox.unclaimed = held - mailbox.queue.keys() - mailbox.answered.keys() - mailbox.settlements.keys()
        mailbox.in_flight.clear()
        for message in list(mailbox.queue.values()):
            if message.message_id in held:
                self._mark_in_flight(mailbox, message)
            elif message.deliveries >= MAX_DELIVERIES:
                self._fail(message, messages.CRASHED, f"the site lost this message {message.deliveries} times")
        self._check_mailbox(mailbox)
        return mailbox.stream

    def end_stream(self, node: Node, stream: Connection) -> None:
        """Record that a site's stream has ended. Its messages wait for the next one, unless the site is lost."""
        if node.mailbox.stream is stream:
            node.mailbox.stream = None

    def announce_run(self, sites: Collection[str]) -> None:
        """Notify sites that a run is starting, so that they leave standby."""
        for site in sites:
            self._announced_until[site] = time.monotonic() + _ANNOUNCE_FOR_S
            if node := self._nodes.by_site(site):
                node.mailbox.wake()

    def for_site(self, node: Node) -> link.CentreFrame | None:
        """Return the next frame for a site, if there is anything to send."""
        mailbox = node.mailbox
        message = _resumed_message(mailbox) if mailbox.in_flight else self._next_message(mailbox)
        announced_until = self._announced_until.pop(node.site, 0.0)
        expects_run = node.gets_requests and announced_until > time.monotonic()
        if message is None and not (mailbox.settlements or mailbox.ended_runs or expects_run):
            return None
        frame = link.CentreFrame(settlements=mailbox.settlements.values(), ended_runs=mailbox.ended_runs)
        frame.expects_run = expects_run
        mailbox.settlements.clear()
        mailbox.ended_runs.clear()
        if message is not None:
            frame.message.CopyFrom(message.envelope)
            if not message.deliveries:  # after a lost stream, files are downloaded, which can be resumed
                self._add_inline_files(mailbox, message, frame.message)
            else:
                message.deliveries += 1
            self._mark_in_flight(mailbox, message)
        self._counters.add(node.site, message.run_id if message else 0, down=frame.ByteSize())
        return frame

    def from_site(self, node: Node, frame: link.SiteFrame) -> None:
        """Apply a site's frame.

        Raises:
            RefusedError: If a reply is so malformed that it cannot be settled.
        """
        mailbox = node.mailbox
        run_id = 0
        if frame.HasField("inline_bytes"):
            mailbox.inline_bytes = min(frame.inline_bytes, INLINE_FILE_BYTES)
        if frame.HasField("reply"):
            head = metadata.parse(frame.reply.head)
            if not DIGEST.fullmatch(head.reply_to):
                raise RefusedError("the reply names no message")
            if message := mailbox.queue.get(head.reply_to):
                run_id = message.run_id
                self._mark_in_flight(mailbox, message)
                self._check_message(mailbox, message)
            if message is None:
                self._settle_unexpected(node, head)
            elif head.reply_to in mailbox.queue:  # the check above may have ended the message
                self._accept(node, message, head, frame.reply)
        self._counters.add(node.site, run_id, up=frame.ByteSize())

    def _next_message(self, mailbox: Mailbox) -> DirectMessage | None:
        while True:
            ready = (m for m in mailbox.queue.values() if self._runs[m.run_id].outcome_bytes <= MAX_OUTCOME_BYTES)
            now = time.monotonic()
            if (message := mailbox.turns.choose(ready, now, is_alive=self.is_alive)) is None:
                if mailbox.turns.held_until_s > now:
                    asyncio.get_running_loop().call_later(mailbox.turns.held_until_s - now, mailbox.wake)
                return None
            self._check_message(mailbox, message)
            if message.message_id in mailbox.queue:
                return message

    def _add_inline_files(self, mailbox: Mailbox, message: DirectMessage, envelope: link.Envelope) -> None:
        cached = ("", mailbox.last_attachment, *mailbox.prefetches.get(message.run_id, ()))
        for digest in (message.head.attachment, envelope.object_file.digest):
            if mailbox.inline_bytes and digest not in cached:
                content = self._files.read_inline(message.run_id, digest, mailbox.inline_bytes)
                if content is not None:
                    envelope.files[digest] = content
        mailbox.last_attachment = message.head.attachment or mailbox.last_attachment

    def _mark_in_flight(self, mailbox: Mailbox, message: DirectMessage) -> None:
        if not message.deliveries:
            message.deliveries = 1
            message.progress.reported_at = time.monotonic()
            mailbox.turns.start(message, time.monotonic())
        mailbox.in_flight.add(message.message_id)
        self._runs[message.run_id].mailboxes.add(mailbox)
        if digest := message.envelope.prefetch.digest:
            difference = message.envelope.transfer.difference.file.digest
            mailbox.prefetches[message.run_id] = [digest, difference] if difference else [digest]

    def _accept(self, node: Node, message: DirectMessage, head: metadata.Head, reply: link.Envelope) -> None:
        try:
            accepted = replies.accept(message, head, reply, self._files)
        except StorageError as err:
            log.error("%s", err.message)
            self._settle(node.mailbox, message.message_id, RETRY, "the centre cannot store the reply at the moment")
        except RefusedError as err:
            # The site deletes a refused reply, so the run must not wait for another one.
            self._fail(message, messages.REPLY_UNAVAILABLE, f"the gateway refused the site's reply: {err.message}")
            self._refuse(node, message.message_id, err.message)
        else:
            self._replies += 1
            node.mailbox.continues_for = None  # the next report corrects this if the link itself has replied
            node.mailbox.turns.finish(message, time.monotonic())
            node.mailbox.answered[message.message_id] = message
            self._set_outcome(message, accepted)

    def _settle_unexpected(self, node: Node, head: metadata.Head) -> None:
        """Settle a reply to a message that is not in the node's queue."""
        mailbox, run = node.mailbox, self._runs.get(head.run_id)
        message = mailbox.answered.get(head.reply_to) or (run.messages.get(head.reply_to) if run else None)
        if message is None:
            is_early = self._nodes.is_recovering and head.run_id not in self._synced
            if not is_early:
                mailbox.unclaimed.discard(head.reply_to)
            self._settle(mailbox, head.reply_to, RETRY if is_early else CANCELLED)
        elif message.head.dst_node_id != node.node_id:
            self._refuse(
                node,
                head.reply_to,
                f"message {head.reply_to[:16]} was not delivered to site {node.site}",
                is_unneeded=True,
            )
        elif not isinstance(message.outcome, link.Envelope):
            self._settle(mailbox, head.reply_to, CANCELLED)
        elif metadata.parse(message.outcome.head).message_id != head.message_id:
            self._refuse(
                node,
                head.reply_to,
                f"message {head.reply_to[:16]} already has another reply",
                is_unneeded=True,
            )
        # Otherwise the site has resent its reply on a new stream, and the settlement follows the acknowledgement.

    def _refuse(self, node: Node, message_id: str, reason: str, *, is_unneeded: bool = False) -> None:
        self._counters.refused += 1
        log.warning("refused site %s: %s", node.site, reason)
        self._settle(node.mailbox, message_id, REFUSED, reason, is_unneeded=is_unneeded)

    def _settle(
        self,
        mailbox: Mailbox,
        message_id: str,
        outcome: link.Settlement.Outcome.ValueType,
        reason: str = "",
        *,
        is_unneeded: bool = False,
    ) -> None:
        mailbox.settlements[message_id] = link.Settlement(
            message_id=message_id, outcome=outcome, reason=reason, is_unneeded=is_unneeded
        )
        mailbox.wake()

    # ---- outcomes ----

    def _set_outcome(self, message: DirectMessage, outcome: link.Envelope | link.Undeliverable) -> None:
        run = self._runs[message.run_id]
        self._dequeue(message)
        run.message_bytes -= message.size_bytes - OVERHEAD_BYTES
        message.envelope = link.Envelope()
        message.size_bytes = OVERHEAD_BYTES
        message.outcome = outcome
        message.outcome_bytes = outcome.ByteSize()
        run.outcome_bytes += message.outcome_bytes
        if message.message_id not in run.unconfirmed:
            run.unsent[message.message_id] = message
            run.wake()

    def _fail(self, message: DirectMessage, code: int, reason: str) -> None:
        self._withdraw(message)
        self._set_outcome(message, link.Undeliverable(message_id=message.message_id, code=code, reason=reason))

    def _withdraw(self, message: DirectMessage) -> None:
        """Cancel a message at its site, and delete the files of its reply."""
        self._files.discard(message)
        if message.deliveries and not isinstance(message.outcome, link.Undeliverable):
            mailbox = self._nodes.mailbox(message.head.dst_node_id)
            self._settle(mailbox, message.message_id, CANCELLED)
            if self._runs[message.run_id].is_closing:
                mailbox.settlements[message.message_id].is_interrupted = True
                mailbox.interrupted_at = time.monotonic()

    def _dequeue(self, message: DirectMessage) -> None:
        mailbox = self._nodes.mailbox(message.head.dst_node_id)
        mailbox.queue.pop(message.message_id, None)
        mailbox.in_flight.discard(message.message_id)
        if mailbox.queue:
            mailbox.wake()

    def _remove(self, message: DirectMessage, outcome: link.Settlement.Outcome.ValueType) -> None:
        run = self._runs[message.run_id]
        mailbox = self._nodes.mailbox(message.head.dst_node_id)
        answered = mailbox.answered.pop(message.message_id, None)
        if answered and outcome == RECEIVED:
            self._settle(mailbox, message.message_id, RECEIVED)
        else:
            self._withdraw(message)
        self._dequeue(message)
        del run.messages[message.message_id]
        run.unsent.pop(message.message_id, None)
        was_paused = run.outcome_bytes > MAX_OUTCOME_BYTES
        run.message_bytes -= message.size_bytes
        run.outcome_bytes -= message.outcome_bytes
        if was_paused and run.outcome_bytes <= MAX_OUTCOME_BYTES:
            self.wake_sites()

    # ---- timeouts and changes of nodes ----

    async def run(self, *, on_tick: Callable[[], None] = lambda: None) -> None:
        """Apply the timeouts, and then call ``on_tick``, until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            self.check()
            on_tick()

    def check(self) -> None:
        """End the runs whose ServerApps are gone, and the messages that have expired or cannot be delivered."""
        now = time.monotonic()
        for run in list(self._runs.values()):
            if run.connection is None and now - run.disconnected_at >= RECONNECT_S:
                self._end_run(run)
        for mailbox in list(self._nodes.mailboxes.values()):
            if mailbox.queue or mailbox.unclaimed:
                self._check_mailbox(mailbox)
        self._nodes.drop_unused_mailboxes()

    def check_node(self, node: Node) -> None:
        """Apply a change of a node's state to its messages."""
        self._check_mailbox(node.mailbox)
        self.nodes_changed()

    def wake_sites(self) -> None:
        """Make every stream check its admission and look for something to send."""
        for mailbox in self._nodes.mailboxes.values():
            mailbox.wake()

    def _end_run(self, run: Run) -> None:
        run.is_closing = True
        for message in list(run.messages.values()):
            self._remove(message, CANCELLED)
        for mailbox in run.mailboxes:
            mailbox.prefetches.pop(run.run_id, None)
            mailbox.turns.forget(run.run_id)
            mailbox.ended_runs.append(run.run_id)
            mailbox.wake()
        del self._runs[run.run_id]
        if run.mailboxes:
            self._ended[run.run_id] = None
            if len(self._ended) > MAX_REMEMBERED_RUNS:
                del self._ended[next(iter(self._ended))]

    def _check_mailbox(self, mailbox: Mailbox) -> None:
        for message in list(mailbox.queue.values()):
            self._check_message(mailbox, message)
        if not self._nodes.is_recovering:
            while mailbox.unclaimed:
                message_id = mailbox.unclaimed.pop()
                self._settle(mailbox, message_id, CANCELLED)
                mailbox.settlements[message_id].is_interrupted = True

    def _check_message(self, mailbox: Mailbox, message: DirectMessage) -> None:
        """End a queued message if it has expired, or if its node is unavailable."""
        node = self._nodes.by_id(mailbox.node_id)
        if message.head.expires_s <= time.time():
            self._remove(message, CANCELLED)  # the Grid creates the error reply
        elif self._is_unavailable(node):
            self._fail(message, messages.NODE_UNAVAILABLE, metadata.NODE_UNAVAILABLE_REASON)

    def _is_unavailable(self, node: Node | None) -> bool:
        now, lost_after_s = time.monotonic(), self._config.lost_after_s
        if node is None:  # it has not connected to this gateway process yet, or its site has another node now
            return now - self._started_at >= lost_after_s
        if not node.gets_requests or node.is_deactivated:
            return True
        if node.online_until > now and now - node.signed_at < SIGNATURE_REUSE_S:
            # ``Leases`` takes a lost node offline first. A run would otherwise select it for each further attempt.
            return False
        return node.mailbox.stream is None and not node.calls and now - node.contact_at >= lost_after_s


def _resumed_message(mailbox: Mailbox) -> DirectMessage | None:
    """Return the message of a resumed run whose task the site is continuing. It must not wait for another run's."""
    oldest = next((message for message in mailbox.queue.values() if message.run_id == mailbox.continues_for), None)
    return None if oldest is None or oldest.message_id in mailbox.in_flight else oldest
