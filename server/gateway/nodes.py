"""The gateway's state for each site's node: its signature, its lease, and the messages that it may fetch and answer.

This module does no I/O, and its state is only in memory. ``admission`` looks up the nodes, and ``calls``, ``downloads``
and ``files`` use them to authorise requests.
"""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import math
import time
from collections.abc import Iterator

from fl.errors import RefusedError
from fl.flower.wire import node_auth
from fl.link import link_pb2 as link
from fl.protocol import handshake
from server.gateway.routing.mailboxes import DirectMessage, Mailbox
from server.registry.sites import Admitted

RECOVERY_S = 60.0
"""How long after the gateway's start the ServerApps have to submit their unanswered messages again."""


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
    revision: int = 0
    """The link's revision; 0 until this gateway process has accepted its ``Hello``."""
    upgrade_notice: str = ""
    """The message for the owner if the site needs an upgrade."""
    has_logged_notice: bool = False
    """Whether the link has been sent that notice in a form that it logs; see ``routing.exchange``."""
    poll: asyncio.Event | None = None
    """Ends its open long poll, if it has one."""
    mailbox: Mailbox = dataclasses.field(default_factory=lambda: Mailbox(0))
    recovery_ends_at: float = float("-inf")
    """Monotonic time until which an unknown message may be one that its ServerApp has not submitted again yet."""

    @property
    def gets_requests(self) -> bool:
        """Whether runs may use the node. Otherwise it is offline at SuperLink, and gets no messages."""
        return not self.is_quarantined and self.revision == handshake.REVISION

    def greet(self, revision: int, upgrade_notice: str) -> None:
        """Record a handshake."""
        if not self.revision and revision != handshake.REVISION and time.monotonic() < self.recovery_ends_at:
            self.online_until = math.inf  # so that ``leases`` ends a lease from the previous gateway process
        elif revision == handshake.REVISION and self.online_until == math.inf:
            self.online_until = -math.inf
        self.revision = revision
        self.upgrade_notice, self.has_logged_notice = upgrade_notice, False

    def end_poll(self) -> None:
        """Make the node's open long poll return now."""
        if self.poll:
            self.poll.set()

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
            raise RefusedError(f"site {self.site} has another revision than the centre")

    def unanswered(self, message_id: str) -> DirectMessage:
        """Return an unanswered message of this node.

        Raises:
            RefusedError: If there is no such message.
        """
        if message := self.mailbox.queue.get(message_id):
            return message
        self._check_recovered()
        reason = f"message {message_id[:16]} was not delivered to site {self.site}, or is already answered"
        raise RefusedError(reason)

    def run_of_file(self, message_id: str, digest: str) -> int:
        """Return the run of a file that this node may download.

        Raises:
            RefusedError: If the message does not name the file, and the node was not sent it as a prefetch either.
        """
        for run_id, prefetches in self.mailbox.prefetches.items():
            if digest in prefetches:
                return run_id
        message = self.unanswered(message_id)
        if not digest or digest not in (*message.downloads, message.envelope.transfer.base):
            raise RefusedError(f"file {digest[:16]} belongs to no message of site {self.site}")
        return message.run_id

    def _check_recovered(self) -> None:
        if time.monotonic() < self.recovery_ends_at:
            raise NotReadyError("the gateway has restarted, and the run has not reconnected yet")

    def has_message(self, run_id: int) -> bool:
        """Return whether this node has an unanswered message of a run."""
        return any(message.run_id == run_id for message in self.mailbox.queue.values())

    def check_run(self, run_id: int) -> None:
        """Refuse a request about a run in which this node has no message."""
        if not self.has_message(run_id):
            self._check_recovered()
            raise RefusedError(f"site {self.site} has no message of run {run_id}")


class Nodes:
    """All nodes that have called since the gateway started."""

    def __init__(self) -> None:
        self._nodes: dict[str, Node] = {}
        self._by_id: dict[int, Node] = {}
        self.mailboxes: dict[int, Mailbox] = {}
        """The mailboxes by node ID."""
        self._recovery_ends_at = time.monotonic() + RECOVERY_S

    def __iter__(self) -> Iterator[Node]:
        return iter(self._nodes.values())

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def is_recovering(self) -> bool:
        """Whether ServerApps may still submit messages that an earlier gateway process has delivered."""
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

    def of(self, admitted: Admitted, certificate: bytes) -> Node:
        """Return the node of an admitted site, creating it on first use or when its identity has changed."""
        node = self._nodes.get(admitted.site)
        if node is None or node.node_id != admitted.node_id or node.public_key != admitted.node_public_key:
            before = node
            node = Node(admitted.site, admitted.node_id, admitted.node_public_key)
            if before is not None:
                self.forget(before)
                node.greet(before.revision, before.upgrade_notice)  # its connection has not changed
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
        node.end_poll()
        self._nodes.pop(node.site, None)
        if self._by_id.get(node.node_id) is node:
            del self._by_id[node.node_id]
        if node.mailbox.stream:
            node.mailbox.stream.closed.set()
