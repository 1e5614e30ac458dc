"""The gateway's state for each site's node: its signature, its lease, and the messages that it may fetch and answer.

This module does no network I/O. ``admission`` looks up the nodes, and ``calls``, ``uploads`` and ``downloads`` use them
to authorise requests. Changes to deliveries (the SuperLink route) are written through to the ledger; mailboxes (the
direct route) are kept only in memory.
"""

from __future__ import annotations

import base64
import dataclasses
import math
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress

from fl.errors import RefusedError
from fl.flower.wire import fleet, messages, node_auth
from fl.flower.wire._base import base_digest
from fl.link import link_pb2 as link
from fl.link.envelope import DIRECT_PROTOCOL
from fl.protocol import handshake
from fl.protocol._causes import Cause, with_cause
from server.gateway.direct.mailboxes import DirectMessage, Mailbox
from server.gateway.superlink.ledger import Delivery, Ledger
from server.registry.sites import Admitted

MAX_DELIVERIES = 3
"""How often a message is sent to a node that never confirms it."""
RECOVERY_S = 60.0
"""How long after the gateway's start the ServerApps have to submit their unanswered direct messages again."""


class NotReadyError(RefusedError):
    """A call that cannot be served yet; the site retries it."""


@dataclasses.dataclass(slots=True)
class Node:
    """One site's node."""

    site: str
    node_id: int
    """0 until it is registered at SuperLink."""
    public_key: bytes
    certificate: bytes = b""
    """The certificate of the node's last call, in DER form."""
    signature: link.Signature = dataclasses.field(default_factory=link.Signature)
    """The latest signature received with a call; valid for 300 s."""
    signed_at: float = float("-inf")
    contact_at: float = float("-inf")
    """Monotonic time of its last call."""
    calls: int = 0
    """Number of calls in progress that renew its lease."""
    open_calls: int = 0
    """Number of all calls in progress. This and the next four fields are for ``presence``."""
    peer: str = ""
    """gRPC's name of the remote address of its last call."""
    connected_at: float = float("-inf")
    """Monotonic time at which it was last known to be connected."""
    recorded_at: float = float("-inf")
    """Monotonic time at which the registry was last given that fact."""
    is_offline: bool = False
    """Whether the registry has it as disconnected."""
    online_until: float = float("-inf")
    """Monotonic time at which the node's lease at SuperLink is expected to expire."""
    renew_at: float = 0.0
    """Monotonic time at which the next heartbeat to SuperLink is due."""
    has_left: bool = False
    """Whether heartbeats are suspended, because the node has deactivated itself or is being activated."""
    is_deactivated: bool = False
    """Whether the node has deactivated itself."""
    is_quarantined: bool = False
    is_disk_full: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the site has reported that it waits for disk space. Its node is then offline, so that runs wait too."""
    instance: str = ""
    """Instance ID of the site's link."""
    protocol: int = 0
    """The route that ``Hello`` has negotiated."""
    revision: int = 0
    """The link's revision; 0 until this gateway process has accepted its ``Hello``."""
    upgrade_notice: str = ""
    """The message for the owner if the site needs an upgrade."""
    has_logged_notice: bool = False
    """Whether the link has been sent that notice in a form that it logs; see ``direct.exchange``."""
    deliveries: dict[str, Delivery] = dataclasses.field(default_factory=dict)
    landed: tuple[str, frozenset[str]] = ("", frozenset())
    """Session and object IDs of the last complete reply, so that a retried upload can be acknowledged."""
    mailbox: Mailbox = dataclasses.field(default_factory=lambda: Mailbox(0))
    recovery_ends_at: float = float("-inf")
    """Monotonic time until which an unknown message may be one that its ServerApp has not submitted again yet."""

    @property
    def is_direct(self) -> bool:
        """Whether the node uses the direct route."""
        return self.protocol >= DIRECT_PROTOCOL

    @property
    def gets_requests(self) -> bool:
        """Whether runs may use the node. Otherwise it is offline at SuperLink, and neither route delivers to it."""
        return not self.is_quarantined and self.revision == handshake.REVISION

    def greet(self, protocol: int, revision: int, upgrade_notice: str) -> None:
        """Record a handshake."""
        if not self.revision and revision != handshake.REVISION and time.monotonic() < self.recovery_ends_at:
            self.online_until = math.inf  # so that ``leases`` ends a lease from the previous gateway process
        elif revision == handshake.REVISION and self.online_until == math.inf:
            self.online_until = -math.inf
        self.protocol, self.revision = protocol, revision
        self.upgrade_notice, self.has_logged_notice = upgrade_notice, False

    def sign(self, signature: link.Signature) -> None:
        """Store a call's signature.

        Raises:
            RefusedError: If the signature's key is not this node's.
        """
        self._check_key(signature)
        self.signature, self.signed_at = signature, time.monotonic()

    def verify(self, signature: link.Signature) -> None:
        """Verify a signature that SuperLink will not see.

        Raises:
            RefusedError: If it is not a recent signature of this node's key.
        """
        self._check_key(signature)
        node_auth.verify(self.public_key, signature.timestamp, signature.signature)

    def _check_key(self, signature: link.Signature) -> None:
        try:
            key = base64.b64decode(signature.public_key, validate=True)
        except ValueError as err:
            raise RefusedError("the signature contains no valid public key") from err
        if key.strip() != self.public_key.strip():
            raise RefusedError(f"the signing key does not belong to site {self.site}")

    def check_not_quarantined(self) -> None:
        """Refuse a call of a quarantined site."""
        if self.is_quarantined:
            raise RefusedError(f"site {self.site} is quarantined")

    def check_gets_requests(self) -> None:
        """Refuse a call that belongs to a request, unless runs may use the node."""
        self.check_not_quarantined()
        if not self.gets_requests:
            raise RefusedError(with_cause(f"site {self.site} has another revision than the centre", Cause.NOT_NEEDED))

    def unconfirmed(self) -> Delivery | None:
        """Return a message that was sent but never confirmed, which means that the response was lost."""
        now_s = time.time()
        for delivery in self.deliveries.values():
            is_open = not delivery.is_confirmed and not delivery.reply_id
            if is_open and delivery.given < MAX_DELIVERIES and delivery.expires_s > now_s:
                return delivery
        return None

    def delivery(self, message_id: str) -> Delivery:
        """Return a message that was delivered to this node and is not answered yet.

        Raises:
            RefusedError: If there is no such message.
        """
        delivery = self.deliveries.get(message_id)
        if delivery is None:
            raise RefusedError(
                with_cause(
                    f"message {message_id[:16]} was not delivered to site {self.site}, or is already answered",
                    Cause.NOT_NEEDED,
                )
            )
        return delivery

    def unanswered(self, message_id: str) -> Delivery | DirectMessage:
        """Return an unanswered message of this node, on either route.

        Raises:
            RefusedError: If there is no such message.
        """
        if message := self.mailbox.queue.get(message_id):
            return message
        if message_id not in self.deliveries:
            self._check_recovered()
        return self.delivery(message_id)

    def run_of_file(self, message_id: str, digest: str) -> int:
        """Return the run of a file that this node may download.

        Raises:
            RefusedError: If the message does not name the file, and the node was not sent it as a prefetch either.
        """
        for run_id, prefetch in self.mailbox.prefetches.items():
            if prefetch == digest:
                return run_id
        message = self.unanswered(message_id)
        named = message.downloads if isinstance(message, DirectMessage) else [messages.attachment_digest(message.head)]
        head = message.envelope.head if isinstance(message, DirectMessage) else message.head
        if not digest or digest not in (*named, base_digest(head)):
            raise RefusedError(f"file {digest[:16]} belongs to no message of site {self.site}")
        return message.run_id

    def _check_recovered(self) -> None:
        if self.is_direct and time.monotonic() < self.recovery_ends_at:
            raise NotReadyError("the gateway has restarted, and the run has not reconnected yet")

    def has_direct_message(self, run_id: int) -> bool:
        """Return whether this node has an unanswered message of a run on the direct route."""
        return any(message.run_id == run_id for message in self.mailbox.queue.values())

    def check_run(self, run_id: int) -> None:
        """Refuse a request about a run in which this node has no message."""
        if all(delivery.run_id != run_id for delivery in self.deliveries.values()):
            if self.has_direct_message(run_id):
                return
            self._check_recovered()
            raise RefusedError(with_cause(f"site {self.site} has no message of run {run_id}", Cause.NOT_NEEDED))

    def check_pull(self, run_id: int, object_id: str) -> None:
        """Refuse an object that belongs to no message of this node."""
        for delivery in self.deliveries.values():
            if delivery.run_id == run_id and any(object_id in ids for ids in delivery.objects):
                return
        raise RefusedError(f"object {object_id[:16]} belongs to no message of site {self.site}")

    def check_reply(self, reply: fleet.ReplyHead) -> Delivery:
        """Validate a reply and return the message that it answers.

        Raises:
            RefusedError: If the reply names another source node, an undelivered message, or is a second reply.
        """
        if reply.src_node_id != self.node_id:
            raise RefusedError(f"the reply names node {reply.src_node_id} as its source, which is not site {self.site}")
        delivery = self.delivery(reply.reply_to)
        if delivery.run_id != reply.run_id:
            raise RefusedError(f"the reply is for run {reply.run_id}, but the message is from run {delivery.run_id}")
        if delivery.reply_id and delivery.reply_id != reply.message_id:
            raise RefusedError(
                with_cause(f"message {delivery.message_id[:16]} already has another reply", Cause.NOT_NEEDED)
            )
        return delivery

    def pushing(self, run_id: int, object_id: str) -> Delivery:
        """Return the message whose reply announced an object.

        Raises:
            RefusedError: If no reply of this node announced it.
        """
        for delivery in self.deliveries.values():
            if delivery.run_id == run_id and object_id in delivery.announced:
                return delivery
        raise RefusedError(
            with_cause(f"no reply of site {self.site} has announced object {object_id[:16]}", Cause.NOT_NEEDED)
        )


class Nodes:
    """All nodes that have called since the gateway started, and the deliveries restored from the ledger.

    Args:
        ledger: Persists the deliveries.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._nodes: dict[str, Node] = {}
        self._by_id: dict[int, Node] = {}
        self.mailboxes: dict[int, Mailbox] = {}
        """The mailboxes by node ID."""
        self._recovery_ends_at = time.monotonic() + RECOVERY_S
        self._earlier: dict[int, list[Delivery]] = {}
        for delivery in ledger.deliveries():
            self._earlier.setdefault(delivery.node_id, []).append(delivery)

    def __iter__(self) -> Iterator[Node]:
        return iter(self._nodes.values())

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def is_recovering(self) -> bool:
        """Whether ServerApps may still submit direct messages that an earlier gateway process has delivered."""
        return time.monotonic() < self._recovery_ends_at

    def by_id(self, node_id: int) -> Node | None:
        """Return the node with an ID, if it has called."""
        return self._by_id.get(node_id)

    def by_site(self, site: str) -> Node | None:
        """Return a site's node, if it has called."""
        return self._nodes.get(site)

    def mailbox(self, node_id: int) -> Mailbox:
        """Return a node's mailbox, creating it on first use."""
        if (mailbox := self.mailboxes.get(node_id)) is None:
            mailbox = self.mailboxes[node_id] = Mailbox(node_id)
        return mailbox

    def drop_unused_mailboxes(self) -> None:
        """Remove the empty mailboxes of node IDs that belong to no site."""
        for node_id in self.mailboxes.keys() - self._by_id.keys():
            if not self.mailboxes[node_id].queue and not self.mailboxes[node_id].answered:
                del self.mailboxes[node_id]

    def known(self) -> set[str]:
        """Return the IDs of all delivered but unanswered messages."""
        delivered = {message_id for node in self for message_id in node.deliveries}
        return delivered | {delivery.message_id for earlier in self._earlier.values() for delivery in earlier}

    def of(self, admitted: Admitted, certificate: bytes) -> Node:
        """Return the node of an admitted site, creating it on first use or when its identity has changed."""
        node = self._nodes.get(admitted.site)
        if node is None or node.node_id != admitted.node_id or node.public_key != admitted.node_public_key:
            before = node
            node = Node(admitted.site, admitted.node_id, admitted.node_public_key)
            if before is not None:
                self.forget(before)
                node.greet(before.protocol, before.revision, before.upgrade_notice)  # its connection has not changed
            for delivery in self._earlier.pop(admitted.node_id, []):
                node.deliveries[delivery.message_id] = delivery
            node.recovery_ends_at = self._recovery_ends_at
            if node.node_id:
                node.mailbox, self._by_id[node.node_id] = self.mailbox(node.node_id), node
            self._nodes[admitted.site] = node
        node.certificate = certificate
        node.is_quarantined = admitted.state != "active"
        return node

    def record_contact(self, certificate: bytes) -> None:
        """Record a call that could not be authenticated, so that a store outage does not mark its site as offline."""
        for node in self:
            if node.certificate == certificate:
                node.contact_at = time.monotonic()

    def forget(self, node: Node) -> None:
        """Remove a node whose site is no longer admitted or now has a different node."""
        for delivery in list(node.deliveries.values()):
            self.drop(node, delivery)
        self._nodes.pop(node.site, None)
        if self._by_id.get(node.node_id) is node:
            del self._by_id[node.node_id]
        if node.mailbox.stream:
            node.mailbox.stream.closed.set()

    def deliver(self, node: Node, mail: fleet.PendingMessage, body: bytes) -> Delivery:
        """Record the delivery of a message to a node. An existing delivery is returned unchanged."""
        if known := node.deliveries.get(mail.message_id):
            return known
        delivery = Delivery(mail.message_id, node.node_id, mail.run_id, mail.expires_s, mail.head, body)
        delivery.objects = fleet.objects_of(body)
        self._ledger.add(delivery)
        node.deliveries[delivery.message_id] = delivery
        return delivery

    def confirm(self, delivery: Delivery) -> None:
        """Record that the site has received the whole message."""
        if not delivery.is_confirmed:
            delivery.body, delivery.objects = None, ()
            self._ledger.confirm(delivery)

    def announce(self, delivery: Delivery, reply_id: str, session_id: str, wanted: Iterable[str]) -> None:
        """Record that SuperLink has accepted a reply's announcement and expects these objects."""
        wanted = frozenset(wanted)
        delivery.announced = delivery.announced | wanted
        delivery.pending = set(wanted)
        delivery.reply_id, delivery.session_id = reply_id, session_id
        delivery.body, delivery.objects = None, ()
        self._ledger.announce(delivery)

    def complete(self, node: Node, delivery: Delivery) -> None:
        """Record that the reply is complete."""
        node.landed = (delivery.session_id, frozenset(delivery.announced))
        self.drop(node, delivery)

    def drop(self, node: Node, delivery: Delivery) -> None:
        """Remove a delivery whose reply is no longer expected."""
        node.deliveries.pop(delivery.message_id, None)
        self._ledger.remove(delivery)

    def sweep(self) -> None:
        """Drop the expired deliveries."""
        now = time.time()
        for node in self:
            for delivery in [delivery for delivery in node.deliveries.values() if delivery.expires_s < now]:
                with suppress(RefusedError):
                    self.drop(node, delivery)
