"""Admits one link for each site, and reports a second machine with the same identity, such as a cloned VM.

Each link process sends a random instance ID in its ``Hello``, and makes no other call on a connection before that. The
gateway keeps the link that it has, for as long as data arrives from it; keepalive pings ensure that every 10 s.

================================== ==================================================================================
another instance calls, and        outcome
================================== ==================================================================================
the current link is gone or silent It replaces that link, as after a restart. Any old connection is closed.
the current link is alive          It is asked to retry, because it may be the successor of a pod that is stopping.
that has lasted for ``CONFIRM_S``  It is a duplicate. It is refused and reported, until the site has long been offline.
================================== ==================================================================================

The centre's views learn of a duplicate from the current link's status report, to which the gateway adds it. Nothing
else is stored. A refused link says so in its next ``Hello``, so that it does not take over when the gateway restarts.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import logging
import time

import grpc

from fl.errors import RefusedError
from fl.link import keepalive
from fl.link.waits import DUPLICATE
from server.gateway.nodes import Nodes
from server.gateway.site_registry import SiteRegistry
from server.registry.sites import Admitted

log = logging.getLogger(__name__)

TICK_S = 1.0
ALIVE_S = 1.5 * keepalive.PING_AFTER_S
"""A link from which nothing has arrived for this long is presumed dead."""
CONFIRM_S = 30.0
"""How long two links may overlap. It is also Kubernetes' default time for a pod to stop."""
TAKEOVER_S = 600.0
"""How long a duplicate waits while the site is offline, so that a reboot of the current machine does not admit it."""
FORGET_S, MIN_FORGET_S = 90.0, 10.0
"""A link that has stopped calling is forgotten after three of its intervals, within these limits."""
MAX_OTHERS = 16

Refusal = tuple[grpc.StatusCode, str]


@dataclasses.dataclass(slots=True)
class _Other:
    """A link that is not admitted. Times are monotonic."""

    first_at: float
    last_at: float
    host: str
    forget_s: float = FORGET_S
    is_duplicate: bool = False


@dataclasses.dataclass(slots=True)
class _Links:
    """The links of one site."""

    public_key: bytes
    current: str | None = None
    """The admitted instance."""
    peers: set[tuple[str, int]] = dataclasses.field(default_factory=set)
    """The remote addresses of its connections; a certificate renewal opens a second one."""
    others: dict[str, _Other] = dataclasses.field(default_factory=dict)
    report: str = ""
    """Its last status report."""
    duplicate: tuple[str, float] | None = None
    """The address of the duplicate that is reported, and the Unix time from which it is."""
    vacant_at: float | None = None
    """When a duplicate first found the site offline."""


class Duplicates:
    """The links of all sites.

    Args:
        nodes: Shows which sites are offline.
        registry: Stores the status reports.
    """

    def __init__(self, nodes: Nodes, registry: SiteRegistry) -> None:
        self._nodes, self._registry = nodes, registry
        self._sites: dict[str, _Links] = {}

    def check(self, admitted: Admitted, instance: str, peer: str, *, was_refused: bool) -> Refusal | None:
        """Admit the link that calls ``Hello``, or return why it is refused.

        Args:
            admitted: Its site.
            instance: Its instance ID.
            peer: gRPC's name of its address.
            was_refused: Whether it has been refused as a duplicate since its last connection.
        """
        site, address = admitted.site, keepalive.parse_peer(peer)
        links = self._sites.get(site)
        if links is None or links.public_key != admitted.node_public_key:  # a revoked link must not block a new one
            links = self._sites[site] = _Links(admitted.node_public_key)
        if instance != links.current:
            other = links.others.get(instance)
            is_duplicate = was_refused or (other is not None and other.is_duplicate)
            if self._is_taken(site, links, address, is_duplicate=is_duplicate):
                return self._refuse(site, links, instance, address[0], is_duplicate=is_duplicate)
            if is_duplicate:
                log.warning("site %s: admitting the machine at %s, because the other one is gone", site, address[0])
            if links.peers and not self._is_offline(site):
                keepalive.close_connections(links.peers - {address})
            links.current, links.peers, links.report = instance, set(), ""
            links.others.pop(instance, None)
            self._update(site, links)
        elif len(links.peers) > MAX_OTHERS:
            links.peers &= keepalive.connected_peers()
        links.peers.add(address)
        links.vacant_at = None
        return None

    def store_report(self, site: str, report: str) -> None:
        """Store the current link's status report, with the site's duplicate.

        Raises:
            RefusedError: If the report is invalid.
        """
        self._registry.seen(site, report)
        if links := self._sites.get(site):
            links.report = report
            if links.duplicate:
                self._publish(site, links)

    def message(self, site: str) -> str:
        """Return the warning for the owner of the current link; empty if there is no duplicate."""
        if (links := self._sites.get(site)) is None or links.duplicate is None:
            return ""
        return (
            f"{DUPLICATE}, from {links.duplicate[0]}, and is refused; stop the copy, and enrol it as a new site. "
            f"If it is not yours, ask the operator for: fl server site revoke {site}"
        )

    async def run(self) -> None:
        """Forget the links that have stopped calling, until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            now = time.monotonic()
            for site, links in self._sites.items():
                if links.others:
                    links.others = {key: it for key, it in links.others.items() if now - it.last_at < it.forget_s}
                    self._update(site, links)

    def _is_offline(self, site: str) -> bool:
        node = self._nodes.by_site(site)
        return node is None or node.is_offline

    def _is_taken(self, site: str, links: _Links, address: tuple[str, int], *, is_duplicate: bool) -> bool:
        if links.current is None:  # the gateway has restarted, and the link that it kept may be about to reconnect
            return is_duplicate and self._nodes.is_recovering
        if self._is_offline(site):
            if is_duplicate and links.vacant_at is None:
                links.vacant_at = time.monotonic()
            return is_duplicate and time.monotonic() - (links.vacant_at or 0.0) < TAKEOVER_S
        return is_duplicate or keepalive.silence_s(links.peers - {address}) < ALIVE_S

    def _refuse(self, site: str, links: _Links, instance: str, host: str, *, is_duplicate: bool) -> Refusal:
        now = time.monotonic()
        other = links.others.get(instance) or _Other(now, now, host)
        if len(links.others) < MAX_OTHERS:
            links.others[instance] = other
        if other.is_duplicate:  # the link calls at a steady rate from its first refusal on
            other.forget_s = min(FORGET_S, max(MIN_FORGET_S, 3 * (now - other.last_at)))
        other.last_at, other.is_duplicate = now, is_duplicate or now - other.first_at >= CONFIRM_S
        if not other.is_duplicate:
            return grpc.StatusCode.UNAVAILABLE, "another link of this site is still connected; waiting for it to stop"
        self._update(site, links)
        return grpc.StatusCode.PERMISSION_DENIED, (
            f"{DUPLICATE}, and was connected first; keep the one whose fl site status shows no gap in its egress "
            "log, stop the other, and restart this one if it is kept; delete neither state directory"
        )

    def _update(self, site: str, links: _Links) -> None:
        """Report that a duplicate has appeared, or that none is left."""
        host = next((other.host for other in links.others.values() if other.is_duplicate), None)
        if (host is None) == (links.duplicate is None):
            return
        links.duplicate = None if host is None else (host, round(time.time()))
        if host is None:
            log.info("site %s no longer runs on two machines", site)
        else:
            log.warning(
                "site %s runs on two machines; refusing the second, at %s. Stop the copy, or: fl server site revoke %s",
                site,
                host,
                site,
            )
        if links.report and not self._is_offline(site):  # a report also counts as a contact
            self._publish(site, links)

    def _publish(self, site: str, links: _Links) -> None:
        report = json.loads(links.report or "{}") | {"duplicate": links.duplicate}
        with contextlib.suppress(RefusedError):  # it has become too long
            self._registry.seen(site, json.dumps(report, ensure_ascii=False, separators=(",", ":")))
