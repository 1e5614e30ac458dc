"""One interface to the site registry, the CA, the roster and SuperLink's nodes, for the gateway and for commands.

The gateway uses a ``Registrar`` as a context manager. Background threads then flush traffic counts, reconcile
SuperLink's nodes and renew certificates. A command creates a ``Registrar``, makes its change, and calls ``apply``.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Mapping

from fl.config.names import printable
from fl.errors import ConfigError, FLError, RefusedError, UnreachableError
from fl.link import link_pb2 as link
from fl.link.bundle import check_no_secrets
from fl.link.identity import describe_clock_skew
from fl.protocol import handshake
from fl.system.handles import Closing
from fl.system.machine.clock import Jumps
from fl.system.processes import liveness
from server.home import Home
from server.registry import enrolment, flower_nodes, lost_renewals
from server.registry.ca import TransportCA
from server.registry.enrolment import Enrolment
from server.registry.roster import Rosters
from server.registry.sites import Admitted, Registry, UnknownCertificateError
from server.settings.server import ServerConfig
from server.store.backends import SqliteFile

log = logging.getLogger(__name__)

FLUSH_EVERY_S, SYNC_EVERY_S, REFRESH_EVERY_S, TIDY_EVERY_S = 2.0, 15.0, 600.0, 86_400.0
TICK_S = 0.5
REFRESHES_PER_LIFETIME, DAY_S = 12, 86_400.0
_MIN_AUTOMATIC_OVERLAP_DAYS = 30.0
"""Time to give a new CA to the API's clients, after a rotation that nobody has planned."""


def init_home(home: Home, config: ServerConfig, *, roster_authority: bytes | None) -> None:
    """Initialise a centre's state directory: the CA, the store, the roster signing key and ``server.toml``.

    Args:
        home: The state directory; created if needed. An interrupted initialisation is resumed.
        config: The configuration to write.
        roster_authority: Public half of a roster signing key that is kept elsewhere. Without it, one is generated here.

    Raises:
        ConfigError: If the state directory is already initialised.
        StorageError: If it cannot be written.
    """
    if home.config_file.exists():
        raise ConfigError(f"{home.path} is already a centre's state directory", hint="fl server show")
    home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    home.path.chmod(0o700)
    ca = TransportCA(home.ca)
    with contextlib.closing(home.open_store(config)) as store:
        if not ca.all():
            if isinstance(store.place, SqliteFile):  # left by fl up: its sites cannot reconnect without their CA
                Registry(store).forget_sites()
            ca.create()
    Rosters(home.secagg).create(roster_authority)
    ca.refresh_gateway(home.gateway, config.hosts, days=config.enrolment.certificate_days)
    home.superlink.mkdir(mode=0o700, exist_ok=True)
    home.write_config(config)  # last, because this file marks the directory as initialised


class Registrar(Closing):
    """Manages the membership of one centre, and implements the gateway's ``SiteRegistry``.

    Args:
        home: The centre's state directory, created by ``fl server init``.
        connect: Creates a client for SuperLink. Defaults to ``home.connect``.

    Raises:
        ConfigError: If the state directory is not initialised, or its configuration is invalid.
    """

    def __init__(
        self,
        home: Home,
        *,
        connect: Callable[[], contextlib.AbstractContextManager[flower_nodes.NodeControl]] | None = None,
    ) -> None:
        self.home, self.config = home, home.config()
        self.registry = Registry(home.open_store(self.config))
        self.ca, self.rosters = TransportCA(home.ca), Rosters(home.secagg)
        rules = self.config.enrolment
        self.enrolment = Enrolment(
            registry=self.registry,
            ca=self.ca,
            addresses=self.config.addresses,
            roster_authority=self.rosters.authority,
            approval=rules.approval,
            certificate_days=rules.certificate_days,
            token_hours=rules.token_hours,
        )
        self._connect = connect or home.connect
        self._lock = threading.Lock()
        self._roster: tuple[bytes, int] = (b"", 0)
        self._ended = liveness.StopEvent()
        self._threads = [
            self._ended.thread("centre", self._maintain, daemon=True),
            self._ended.thread("flush", self._flush_periodically, daemon=True),
        ]
        self._last_sync_messages: list[str] = []
        self._is_roster_outdated = False
        self._jumps = Jumps()

    # ---- for the gateway (server.gateway.site_registry) ----

    def site_of_certificate(self, der: bytes) -> Admitted:
        """Return the site that a certificate belongs to; see ``Registry.site_of_certificate`` and ``lost_renewals``."""
        try:
            return self.registry.site_of_certificate(der)
        except UnknownCertificateError as err:
            if not lost_renewals.record(self.enrolment, der):
                raise RefusedError(err.message) from err
        return self.registry.site_of_certificate(der)

    def revoked(self) -> list[str]:
        """Return the IDs of the revoked sites."""
        return self.registry.revoked()

    def changed(self) -> None:
        """Invalidate cached registry data."""
        self.registry.changed()

    def seen(self, site: str, report: str) -> None:
        """Store a site's status report, given as JSON."""
        self.registry.seen(site, report)

    def record_handshake(self, number: int, revision: int, release: str, *, is_route_refused: bool) -> None:
        """Store the result of a site's handshake."""
        self.registry.record_handshake(number, revision, release, is_route_refused=is_route_refused)

    def disconnected(self, site: str, ago_s: float) -> None:
        """Record that a site lost its connection ``ago_s`` seconds ago and is not back."""
        self.registry.disconnected(site, ago_s)

    def heartbeat(self) -> None:
        """Record that the gateway is serving sites."""
        self.registry.heartbeat(is_standby=self.home.standby.exists())

    def load_marks(self, number: int) -> str:
        """Return the highest marks that a site has reported, as JSON."""
        return self.registry.marks.load(number)

    def keep_marks(self, number: int, reported: Mapping[str, str]) -> str:
        """Keep a site's marks where they are higher, and return the highest, as JSON."""
        return self.registry.marks.keep(number, reported)

    def count(self, site: str, run_id: int, *, up: int, down: int, calls: int) -> None:
        """Add bytes and calls to a site's traffic in a run."""
        self.registry.count(site, run_id, up=up, down=down, calls=calls)

    def roster_version(self) -> int:
        """Return the version of the signed roster; 0 if there is none yet."""
        data = self.rosters.signed()
        if data != self._roster[0]:
            current = self.rosters.current()
            self._roster = (data, current.version if current else 0)
        return self._roster[1]

    def join(self, der: bytes, request: link.JoinRequest) -> link.JoinReply:
        """Handle an enrolment request; see ``server.registry.enrolment.join``."""
        reply = enrolment.join(self.enrolment, der, request)
        if reply.state == "approved":
            for line in self.apply():
                log.info("%s", line)
            reply.roster = self.rosters.signed()
            check_no_secrets(
                {
                    "certificate": reply.certificates.transport_chain,
                    "authorities": reply.certificates.authorities,
                    "roster": reply.roster,
                }
            )
        reply.roster_authority = self.rosters.authority
        reply.clock_s = time.time()
        reply.revision = handshake.REVISION
        upgrade = handshake.for_owner(handshake.revision_of(request.revision), printable(request.version, 64))
        clock_warning = describe_clock_skew(request.clock_s - reply.clock_s)
        reply.message = "; ".join(filter(None, (reply.message, upgrade, clock_warning)))
        return reply

    def renew(self, admitted: Admitted, request: link.CertificateRequest) -> link.Certificates:
        """Issue a site's next certificate."""
        return enrolment.renew(self.enrolment, admitted, request)

    def trust(self, admitted: Admitted, request: link.TrustRequest) -> link.TrustReply:
        """Return the CA certificates, and the roster if the site's is older."""
        newer = self.roster_version() > request.roster_version
        return link.TrustReply(roster=self._roster[0] if newer else b"", authorities=self.ca.bundle())

    # ---- for commands ----

    def apply(self) -> list[str]:
        """Reconcile the roster and SuperLink's nodes with the registry, where possible, and notify the gateway.

        Returns:
            One message per change or failure.
        """
        with self._lock:
            lines = self._update_roster() + self._sync()
        self.home.notify_gateway()
        return lines

    def refresh(self) -> None:
        """Renew the gateway's certificate and rotate the CA, if either is due.

        Raises:
            StorageError: If the files cannot be written.
        """
        days = self.config.enrolment.certificate_days
        overlap_days = max(days, _MIN_AUTOMATIC_OVERLAP_DAYS)
        if new_ca := self.ca.keep(overlap_days=overlap_days):
            log.info("CA %d takes over in %g days: %s", new_ca.number, overlap_days, new_ca.fingerprint)
        if self.ca.refresh_gateway(self.home.gateway, self.config.hosts, days=days):
            log.info("renewed the gateway's certificate")

    def close(self) -> None:
        """Flush the traffic counts and close the store."""
        self._ended.set()
        for thread in self._threads:
            if thread.is_alive():
                thread.join()
        self.registry.flush()
        self.registry.store.close()

    def __enter__(self) -> Registrar:
        self.refresh()
        for thread in self._threads:
            thread.start()
        return self

    def _flush_periodically(self) -> None:
        """Store the reports and the gateway's heartbeat, which must not wait for a call to SuperLink."""
        delay_s = TICK_S
        while not self._ended.wait(delay_s):
            delay_s = FLUSH_EVERY_S
            try:
                self.registry.flush()
            except FLError as err:  # such as a full disk; the data stays buffered
                log.error("%s", err.message)

    def _maintain(self) -> None:
        """Run the periodic maintenance jobs until closed."""
        # Check often enough to renew the gateway's certificate in time, however short its lifetime is.
        refresh_s = min(REFRESH_EVERY_S, self.config.enrolment.certificate_days * DAY_S / REFRESHES_PER_LIFETIME)
        table = [  # job, interval, initial delay
            (self.refresh, refresh_s, refresh_s),
            (self._renew_roster, REFRESH_EVERY_S, 0.0),
            (self._periodic_sync, SYNC_EVERY_S, 0.0),
            (self.registry.tidy, TIDY_EVERY_S, 60.0),
        ]
        started = time.monotonic()
        due = [first for _, _, first in table]
        while not self._ended.wait(TICK_S):
            now = time.monotonic() - started
            if self._jumps.poll():
                due = [now] * len(table)
            for number, (work, every, _) in enumerate(table):
                if now >= due[number]:
                    due[number] = now + every
                    try:
                        work()
                    except FLError as err:  # such as a full disk; the job is retried at its next interval
                        log.error("%s", err.message)

    def _renew_roster(self) -> None:
        if self.rosters.is_due(self.config.enrolment.roster_days):
            with self._lock:
                for line in self._update_roster():
                    log.info("%s", line)

    def _periodic_sync(self) -> None:
        with self._lock:
            lines = (self._update_roster() if self._is_roster_outdated else []) + self._sync()
        if lines != self._last_sync_messages:
            for line in lines:
                log.info("%s", line)
        self._last_sync_messages = lines

    def _update_roster(self) -> list[str]:
        try:
            message = self.rosters.update(self.registry.identities, days=self.config.enrolment.roster_days)
        except FLError as err:
            self._is_roster_outdated = True  # ``_periodic_sync`` retries
            return [f"the roster was not updated: {err.message}"]
        self._is_roster_outdated = False
        return [message] if message else []

    def _sync(self) -> list[str]:
        is_in_standby = self.home.standby.exists()
        try:
            if is_in_standby and flower_nodes.is_current(self.registry):
                return []  # a call would start SuperLink
            with self._connect() as control:
                return flower_nodes.sync(self.registry, control)
        except UnreachableError as err:
            cause = "the centre was in standby" if is_in_standby else err.message
            return [f"nodes will be synchronised later: {cause}"]
        except FLError as err:
            return [f"nodes were not synchronised: {err.message}"]
