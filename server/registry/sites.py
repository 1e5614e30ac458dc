"""The site registry: each site's state, keys, certificates and traffic. The gateway consults it for every message.

A site is admitted only with a certificate that this registry issued and has not revoked. The lookup takes microseconds,
because results are cached until the registry changes. Each process detects changes by itself (``PRAGMA data_version``
on SQLite), so ``fl server site revoke`` takes effect with the site's next message.

States: ``invited`` (has a join token), ``active``, ``quarantined`` (may renew and report, but gets no tasks) and
``revoked``. ``server.registry.enrolment`` implements the transition from ``invited`` to ``active``.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from sqlalchemy import ColumnElement, delete, func, select, update
from sqlalchemy.orm import Session

from fl.config import check_site_name
from fl.errors import ConfigError, RefusedError
from fl.link.identity import RENEW_AT
from fl.link.report import from_json
from fl.protocol.revocation import RevokedError
from fl.secagg.encoding import printable
from fl.secagg.roster import iso
from server.registry import presence, releases
from server.registry.marks import StoredMarks
from server.store import Store, availability_history, run_traffic, site_revisions
from server.store.rows import bump_revision, find, live_key, record_site_event
from server.store.tables import Certificate, Counter, Event, GatewayHeartbeat, Key, Request, Served, Site, Tally, Token
from server.store.totals import Totals

CERTIFICATE_RETENTION_S = 90 * 86_400.0
"""How long a certificate stays in the store after it expires."""


class UnknownCertificateError(RefusedError):
    """The store has no row for a certificate; see ``server.registry.lost_renewals``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Admitted:
    """An authenticated site with a currently valid certificate."""

    site: str
    number: int
    state: str
    """``active`` or ``quarantined``."""
    node_id: int
    """The site's node ID at SuperLink; 0 while it is not registered there."""
    node_public_key: bytes
    """PEM, as registered at SuperLink."""
    certificate: str
    """SHA-256 of the certificate, in hexadecimal."""
    expires_s: float
    renew_at_s: float

    @property
    def renew_after_s(self) -> float:
        """Seconds until this certificate should be renewed; 0 if renewal is due."""
        return max(0.0, self.renew_at_s - time.time())


@dataclasses.dataclass(frozen=True, slots=True)
class SiteRecord:
    """A site as shown by ``fl server site list`` and ``fl server site show``. Times are Unix times in seconds."""

    site: str
    state: str
    reason: str
    created_s: float
    seen_s: float | None
    node_id: int
    certificate_expires_s: float | None
    fingerprint: str
    """Fingerprint of the site's three keys, or of the keys that await approval."""
    waiting: bool
    """Whether the site's enrolment request awaits an operator's approval."""
    release: str
    """The fedfleet version that the site last reported; empty before its first report."""
    report: dict[str, Any]
    up_bytes: int
    down_bytes: int
    calls: int


class Registry:
    """The registry of all sites. Each process has one instance, which is thread-safe.

    Args:
        store: The database.
        now: The clock, for tests.
    """

    def __init__(self, store: Store, *, now: Callable[[], float] = time.time) -> None:
        self.store = store
        self.now = now
        self.marks = StoredMarks(store)
        self._known: dict[bytes, Admitted | RefusedError] = {}
        self._lock = threading.Lock()
        self._buffer_lock = threading.Lock()  # never held during a query, because the gateway's event loop takes it
        self._watch = store.watch()
        self._version: Any = None
        self._revision = -1
        self._seen: dict[str, tuple[float, str]] = {}
        self._disconnected: dict[str, float] = {}
        self._heartbeat_every_s = presence.HEARTBEAT_S
        self._is_gateway_running = False
        self._heartbeat_s: float | None = None
        self._counts: dict[tuple[str, int], list[int]] = {}

    # ---- for the gateway ----

    def site_of_certificate(self, der: bytes) -> Admitted:
        """Return the site that a certificate belongs to.

        Args:
            der: The client certificate, whose key the client has proved to hold.

        Raises:
            RevokedError: If an operator has revoked the site, even if it has since joined with other keys.
            RefusedError: If the certificate is unknown, replaced or expired. The message is for the site's owner.
        """
        with self._lock:
            version = self._watch.version()
            if version != self._version:
                revision = self._watch.revision()
                if revision != self._revision:
                    self._known.clear()
                self._version, self._revision = version, revision
            digest = hashlib.sha256(der).digest()
            found = self._known.get(digest) or self._find(digest)
        if isinstance(found, RefusedError):
            raise type(found)(found.message)
        if self.now() > found.expires_s:
            raise RefusedError(
                f"the certificate of {found.site} expired at {iso(found.expires_s)}; {rejoin_hint(found.site)}"
            )
        return found

    def revoked(self) -> list[str]:
        """Return the IDs of the revoked sites."""
        with self.store.read() as session:
            return list(session.scalars(select(Site.id).where(Site.state == "revoked")))

    def changed(self) -> None:
        """Invalidate the cached lookups after a change of the registry."""
        with self._lock:
            self._version = None
            self._revision = -1

    def node_of(self, site: str) -> int:
        """Return a site's node ID at SuperLink; 0 if it has none.

        Raises:
            ConfigError: If there is no such site.
        """
        with self.store.read() as session:
            key = live_key(session, find(session, site).number, "node")
            return int(key.node_id or 0) if key else 0

    def seen(self, site: str, report: str = "") -> None:
        """Record the time of a site's latest contact, and its JSON status report. ``flush`` stores them.

        Raises:
            RefusedError: If the report is too long, or not a JSON object.
        """
        if report:
            check_report(report)
        with self._buffer_lock:
            _, last = self._seen.get(site, (0.0, ""))
            self._seen[site] = (self.now(), report or last)
            self._disconnected.pop(site, None)

    def record_handshake(self, number: int, revision: int, release: str, *, is_route_refused: bool = False) -> None:
        """Store the result of a site's handshake at once, if it has changed.

        Raises:
            StorageError: If the store cannot be written.
        """
        with self.store.read() as session:
            if site_revisions.is_stated(
                session.get_one(Site, number), revision, release, is_route_refused=is_route_refused
            ):
                return
        with self.store.write() as session:
            site_revisions.state(session.get_one(Site, number), revision, release, is_route_refused=is_route_refused)

    def disconnected(self, site: str, ago_s: float = 0.0) -> None:
        """Record that a site lost its connection ``ago_s`` seconds ago and is not back. ``flush`` stores it."""
        with self._buffer_lock:
            self._disconnected[site] = self.now() - ago_s

    def heartbeat(self, *, is_standby: bool = False) -> None:
        """Record that the gateway is serving sites. ``flush`` stores it every few seconds."""
        self._is_gateway_running = True
        self._heartbeat_every_s = presence.STANDBY_HEARTBEAT_S if is_standby else presence.HEARTBEAT_S

    def count(self, site: str, run_id: int, *, up: int, down: int, calls: int) -> None:
        """Add bytes and calls to a site's traffic in a run (0: outside any run). ``flush`` stores them."""
        with self._buffer_lock:
            entry = self._counts.setdefault((site, run_id), [0, 0, 0])
            for index, value in enumerate((up, down, calls)):
                entry[index] += value

    def flush(self) -> None:
        """Store the buffered reports, counts and marks in one transaction. The gateway calls this every few seconds.

        Raises:
            StorageError: If the disk is full; the data then stays buffered.
        """
        with self._buffer_lock:
            seen, self._seen = self._seen, {}
            counts, self._counts = self._counts, {}
            disconnected, self._disconnected = self._disconnected, {}
        marks, now_s = self.marks.unsaved(), self.now()
        has_heartbeat = self._is_gateway_running and abs(now_s - (self._heartbeat_s or 0.0)) >= self._heartbeat_every_s
        if not (seen or counts or marks or disconnected or has_heartbeat):
            return
        is_routine = not (marks or disconnected or any(run for _, run in counts))  # sites report again within a minute
        try:
            with self.store.routine(is_routine), self.store.write() as session:
                site_ids = seen.keys() | disconnected.keys() | {site for site, _ in counts}
                rows = {site.id: site for site in session.scalars(select(Site).where(Site.id.in_(site_ids)))}
                serving = set(session.scalars(select(Served.site).distinct()))
                for site, (at_s, report) in seen.items():
                    if row := rows.get(site):
                        if report and ((served := from_json(report).serving) or row.number in serving):
                            releases.record_report(session, site, served, now_s=at_s)
                        presence.record_contact(row, at_s, report)
                for site in {site for (site, run), (up, _, _) in counts.items() if run and up} & rows.keys():
                    presence.record_upload(rows[site], now_s)
                for site in disconnected.keys() & rows.keys():
                    rows[site].disconnected_s, rows[site].holds_until_s = disconnected[site], 0.0
                if has_heartbeat:
                    session.flush()
                    presence.record_heartbeat(session, now_s, is_first=self._heartbeat_s is None)
                _add_counts(
                    session, {(rows[site].number, str(run)): it for (site, run), it in counts.items() if site in rows}
                )
                self.marks.save(session, marks)
            self.marks.confirm(marks)
            if has_heartbeat:
                self._heartbeat_s, self._is_gateway_running = now_s, False
        except BaseException:
            with self._buffer_lock:
                for site in disconnected.keys() - self._seen.keys():
                    self._disconnected.setdefault(site, disconnected[site])
                for site, entry in seen.items():
                    self._seen.setdefault(site, entry)
            for (site, run_id), (up, down, calls) in counts.items():
                self.count(site, run_id, up=up, down=down, calls=calls)
            raise

    def tidy(self) -> None:
        """Delete certificates that expired long ago."""
        old_s = self.now() - CERTIFICATE_RETENTION_S
        with self.store.write() as session:
            referenced = select(Request.certificate).where(Request.certificate.is_not(None))
            session.execute(
                delete(Certificate).where(Certificate.expires_s < old_s, Certificate.sha256.not_in(referenced))
            )

    def forget_sites(self) -> None:
        """Delete all sites with their keys and history, but keep runs, models and the audit log. For ``fl up`` only."""
        with self.store.write() as session:
            run_traffic.keep_with_runs(session)
            for table in (Request, Certificate, Token, Key, Counter, Event, Served, Site, Tally, GatewayHeartbeat):
                session.execute(delete(table))
            availability_history.forget_sites(session)
            bump_revision(session)

    # ---- for operators ----

    def all(self) -> list[SiteRecord]:
        """Return all sites, sorted by ID."""
        with self.store.read() as session:
            return _records(session)

    def show(self, site: str) -> SiteRecord:
        """Return one site.

        Raises:
            ConfigError: If there is no such site.
        """
        with self.store.read() as session:
            return _records(session, Site.number == find(session, site).number)[0]

    def events(self, site: str) -> list[tuple[float, str, str]]:
        """Return a site's history as tuples of time, event and details, the oldest first."""
        with self.store.read() as session:
            number = find(session, site).number
            rows = session.scalars(select(Event).where(Event.site == number).order_by(Event.number))
            return [(row.at_s, row.what, row.words) for row in rows]

    def quarantine(self, site: str, reason: str) -> None:
        """Stop sending tasks to a site, which stays connected.

        Raises:
            ConfigError: If there is no such site, or it is not active.
        """
        self._set_state(site, "active", "quarantined", reason)

    def release(self, site: str) -> None:
        """Lift a quarantine.

        Raises:
            ConfigError: If there is no such site, or it is not quarantined.
        """
        self._set_state(site, "quarantined", "active", "")

    def revoke(self, site: str, reason: str) -> None:
        """Revoke a site, with effect from its next message. Its keys cannot be used again.

        Raises:
            ConfigError: If there is no such site, or it is already revoked.
        """
        with self.store.write() as session:
            row = find(session, site)
            if row.state == "revoked":
                raise ConfigError(f"{site} was revoked at {iso(row.changed_s)}", hint=f"fl server site rejoin {site}")
            self._change(session, row, "revoked", reason)
            message = f"{site} was revoked at {iso(self.now())}" + (f": {reason}" if reason else "")
            self.revoke_credentials(session, row, message)

    def rename(self, site: str, new: str) -> None:
        """Change a site's ID. It must enrol again with new keys, because Flower registers a node key only once.

        Raises:
            ConfigError: If there is no such site, or the new ID is taken.
        """
        check_site_name(new)
        with self.store.write() as session:
            row = find(session, site)
            if session.scalar(select(Site).where(Site.id == new)):
                raise ConfigError(f"site {new} already exists", hint="fl server site list")
            self.revoke_credentials(session, row, f"{site} was renamed to {new} at {iso(self.now())}")
            record_site_event(session, row.number, self.now(), "renamed", f"from {site} to {new}")
            row.id, row.state, row.reason, row.changed_s = new, "invited", "", self.now()

    # ---- shared with server.registry.enrolment and server.registry.roster ----

    def identities(self) -> dict[str, bytes]:
        """Return the identity key of each site that belongs on the roster, by site ID."""
        with self.store.read() as session:
            rows = session.execute(
                select(Site.id, Key.public)
                .join(Key, Key.site == Site.number)
                .where(Site.state.in_(("active", "quarantined")), Key.kind == "identity", Key.until_s.is_(None))
            )
            return dict(rows.all())

    def revoke_credentials(self, session: Session, row: Site, words: str) -> None:
        """Revoke a site's certificates, keys, tokens and pending requests, with a message for its owner."""
        now_s = self.now()
        valid = update(Certificate).where(Certificate.site == row.number, Certificate.ended_s.is_(None))
        session.execute(valid.values(ended_s=now_s, ended_why=words, is_site_revoked=row.state == "revoked"))
        session.execute(update(Key).where(Key.site == row.number, Key.until_s.is_(None)).values(until_s=now_s))
        self.withdraw_tokens(session, row, words, now_s)
        bump_revision(session)

    def withdraw_tokens(self, session: Session, row: Site, reason: str, now_s: float) -> None:
        """Withdraw a site's join tokens, and refuse its pending requests with this reason."""
        open_tokens = update(Token).where(Token.site == row.number, Token.withdrawn_s.is_(None))
        session.execute(open_tokens.values(withdrawn_s=now_s))
        pending = update(Request).where(Request.site == row.number, Request.state == "waiting")
        session.execute(pending.values(state="refused", reason=reason, decided_s=now_s))

    def _set_state(self, site: str, expected: str, state: str, reason: str) -> None:
        with self.store.write() as session:
            row = find(session, site)
            if row.state != expected:
                raise ConfigError(f"{site} is {row.state}, not {expected}")
            self._change(session, row, state, reason)
            bump_revision(session)

    def _change(self, session: Session, row: Site, state: str, reason: str) -> None:
        row.state, row.reason, row.changed_s = state, reason, self.now()
        record_site_event(session, row.number, self.now(), state, reason)

    def _find(self, digest: bytes) -> Admitted | RefusedError:
        """Look up a certificate's current status, and cache the result if this registry issued it."""
        with self.store.read() as session:
            certificate = session.get(Certificate, digest.hex())
            if certificate is None:
                raise UnknownCertificateError("this certificate was not issued by this centre's registry")
            row = session.get_one(Site, certificate.site)
            found: Admitted | RefusedError
            if certificate.ended_s is not None or row.state not in ("active", "quarantined"):
                reason = certificate.ended_why or f"the site {row.id} is {row.state}"
                is_revoked = row.state == "revoked" or certificate.is_site_revoked
                error = RevokedError if is_revoked else RefusedError
                found = error(f"{reason}; {rejoin_hint(row.id)}")
            else:
                node = live_key(session, row.number, "node")
                found = Admitted(
                    site=row.id,
                    number=row.number,
                    state=row.state,
                    node_id=int(node.node_id or 0) if node else 0,
                    node_public_key=node.public if node else b"",
                    certificate=certificate.sha256,
                    expires_s=certificate.expires_s,
                    renew_at_s=certificate.issued_s + RENEW_AT * (certificate.expires_s - certificate.issued_s),
                )
        self._known[digest] = found
        return found


def check_report(report: str) -> None:
    """Validate a site's status report.

    Raises:
        RefusedError: If the report is invalid or too long.
    """
    try:
        from_json(report)
    except (ValueError, RecursionError) as err:
        raise RefusedError(f"invalid status report: {printable(str(err), 200)}") from err


def _add_counts(session: Session, counts: Mapping[tuple[int, str], Sequence[int]]) -> None:
    """Add bytes up, bytes down and calls to the counters of sites in runs, with one query for all of them."""
    sites, runs = {site for site, _ in counts}, {run_id for _, run_id in counts}
    stored = select(Counter).where(Counter.site.in_(sites), Counter.run_id.in_(runs))
    rows = {(row.site, row.run_id): row for row in session.scalars(stored)} if counts else {}
    totals = Totals()
    for (site, run_id), (up, down, calls) in counts.items():
        totals.add("link_bytes", "up", amount=up)
        totals.add("link_bytes", "down", amount=down)
        totals.add("link_calls", amount=calls)
        if row := rows.get((site, run_id)):
            row.up_bytes, row.down_bytes, row.calls = row.up_bytes + up, row.down_bytes + down, row.calls + calls
        else:
            session.add(Counter(site=site, run_id=run_id, up_bytes=up, down_bytes=down, calls=calls))
    totals.add_to_store(session)


def rejoin_hint(site: str) -> str:
    """Return the hint that tells a site's owner how to enrol again."""
    return f"ask the operator for a token: fl server site rejoin {site}"


def _records(session: Session, *where: ColumnElement[bool]) -> list[SiteRecord]:
    """Load sites sorted by ID, with one query per table regardless of the number of sites."""
    sites = session.scalars(select(Site).where(*where).order_by(Site.id)).all()
    selected = select(Site.number).where(*where)
    node_ids = select(Key.site, Key.node_id).where(Key.kind == "node", Key.until_s.is_(None), Key.site.in_(selected))
    nodes = dict(session.execute(node_ids).all())
    expiries = (
        select(Certificate.site, func.max(Certificate.expires_s))
        .where(Certificate.ended_s.is_(None), Certificate.site.in_(selected))
        .group_by(Certificate.site)
    )
    certificates = dict(session.execute(expiries).all())
    latest = {
        site: (fingerprint, version, state)
        for site, fingerprint, version, state in session.execute(
            select(Request.site, Request.fingerprint, Request.version, Request.state)
            .where(Request.site.in_(selected))
            .order_by(Request.asked_s)
        )
    }
    sums = {
        site: (int(up), int(down), int(calls))
        for site, up, down, calls in session.execute(
            select(Counter.site, func.sum(Counter.up_bytes), func.sum(Counter.down_bytes), func.sum(Counter.calls))
            .where(Counter.site.in_(selected))
            .group_by(Counter.site)
        )
    }
    found = []
    for site in sites:
        fingerprint, version, state = latest.get(site.number, ("", "", ""))
        up_bytes, down_bytes, calls = sums.get(site.number, (0, 0, 0))
        report = json.loads(site.report) if site.report else {}
        facts = report.get("facts")
        release = facts.get("fedfleet") if isinstance(facts, dict) else None
        found.append(
            SiteRecord(
                site=site.id,
                state=site.state,
                reason=site.reason,
                created_s=site.created_s,
                seen_s=site.seen_s,
                node_id=int(nodes.get(site.number) or 0),
                certificate_expires_s=certificates.get(site.number),
                fingerprint=fingerprint,
                waiting=state == "waiting",
                release=printable(str(release or version), 64),
                report=report,
                up_bytes=up_bytes,
                down_bytes=down_bytes,
                calls=calls,
            )
        )
    return found
