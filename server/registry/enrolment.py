"""Site enrolment: join requests, approval and certificate renewal. Called by ``registrar`` and by operator actions.

1. ``server.registry.join_tokens`` creates a token and discards its private key.
2. With ``join``, the site proves that it holds the token's certificate and its own three keys. The first request
   consumes the token. Repeating it with the same keys returns the request's status, so a lost response is harmless.
3. ``approve``, by an operator or automatically, binds the keys to the site and issues its certificate.
4. ``renew`` issues each following certificate.

A site's identity comes only from the store and from cryptographic proofs, so a request cannot name another site.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
from typing import Literal

from sqlalchemy import select, update
from sqlalchemy.orm import Session

from fl.errors import ConfigError, RefusedError
from fl.link import link_pb2 as link
from fl.link.identity import RENEW_AT, PublicKeys, check_statement, read_request
from fl.protocol import handshake
from fl.secagg.encoding import printable
from fl.secagg.roster import iso
from server.registry import spent_budget
from server.registry.ca import Issued, TransportCA
from server.registry.sites import Admitted, Registry, check_report, rejoin_hint
from server.store import audit
from server.store.audit import Actor
from server.store.rows import bump_revision, find, live_key, record_site_event
from server.store.tables import Certificate, Event, Key, Request, Site, Token

GATEWAY = Actor(who="fl", via="gateway")
SOON_S, LATER_S = 2.0, 15.0
REISSUE_AFTER_S = 60.0
"""Renewing the same key within this time returns the same certificate, so that retries do not fill the store."""


@dataclasses.dataclass(frozen=True, slots=True)
class WaitingSite:
    """A site whose enrolment request awaits approval."""

    site: str
    fingerprint: str
    asked_s: float
    version: str


@dataclasses.dataclass(frozen=True, slots=True)
class Enrolment:
    """The dependencies and settings that the enrolment functions share.

    Attributes:
        registry: The site registry.
        ca: Signs certificates.
        addresses: The addresses at which sites reach the gateway.
        roster_authority: The public half of the roster signing key.
        approval: Whether a request is approved automatically or by an operator.
        certificate_days: Validity period of a site's certificate.
        token_hours: Time within which a join token must first be used.
    """

    registry: Registry
    ca: TransportCA
    addresses: tuple[str, ...]
    roster_authority: bytes
    approval: Literal["automatic", "operator"] = "operator"
    certificate_days: float = 7.0
    token_hours: float = 24.0


# ---- requests ----


def join(it: Enrolment, der: bytes, request: link.JoinRequest) -> link.JoinReply:
    """Handle a site's enrolment request.

    Args:
        it: The enrolment context.
        der: The caller's certificate. TLS has already proved possession of its key.
        request: The site's public keys and proofs of possession.

    Raises:
        RefusedError: If the token or the keys are not acceptable. Only the refusal is recorded.
    """
    try:
        with it.registry.store.write() as session:
            return _join(it, session, der, request)
    except RefusedError as err:
        _note_refusal(it, der, err.message)
        raise


def _join(enrolment: Enrolment, session: Session, der: bytes, request: link.JoinRequest) -> link.JoinReply:
    now_s = enrolment.registry.now()
    token = session.scalar(select(Token).where(Token.certificate_sha256 == hashlib.sha256(der).hexdigest()))
    if token is None or token.id != request.token_id:
        raise RefusedError("this join token was not issued by this centre, or does not match its certificate")
    row = session.get_one(Site, token.site)
    revision, release = handshake.revision_of(request.revision), printable(request.version, 64)
    if handshake.is_refused(revision, release):  # the token stays valid
        raise RefusedError(handshake.for_owner(revision, release))
    pending = session.get(Request, token.id)
    keys = PublicKeys(read_request(request.transport_csr, row.id), request.node_public_key, request.identity_public_key)
    check_statement(keys, token.id, request.node_proof, request.identity_proof)
    rejoin_advice = rejoin_hint(row.id)
    if pending is not None:
        if (pending.transport, pending.node, pending.identity) != (keys.transport, keys.node, keys.identity):
            raise RefusedError(
                f"this join token was used at {iso(pending.asked_s)} with the keys {pending.fingerprint}, "
                f"and is single-use; {rejoin_advice}"
            )
    elif token.withdrawn_s is not None:
        raise RefusedError(f"this join token was withdrawn at {iso(token.withdrawn_s)}: ask for the current one")
    elif now_s > token.expires_s:
        raise RefusedError(f"this join token expired at {iso(token.expires_s)}; {rejoin_advice}")
    else:
        _check_keys(session, row, keys, must_be_new=token.new_keys)
        pending = Request(
            token=token.id,
            site=row.number,
            transport=keys.transport,
            node=keys.node,
            identity=keys.identity,
            fingerprint=keys.fingerprint,
            version=release,
            asked_s=now_s,
            state="waiting",
        )
        session.add(pending)
        token.used_s = now_s
        with contextlib.suppress(RefusedError):  # an invalid status report does not block enrolment
            check_report(request.report)
            row.report = request.report
        record_site_event(session, row.number, now_s, "asked", f"keys {keys.fingerprint}")
        session.flush()
        facts = {"fingerprint": keys.fingerprint, "version": pending.version}
        audit.append(session, GATEWAY, "site.ask", row.id, after=facts)
        if enrolment.approval == "automatic":
            before = {"state": row.state, "reason": row.reason}
            _approve(enrolment, session, row, pending, "automatic")
            after = {"state": row.state, "reason": row.reason, "fingerprint": keys.fingerprint}
            audit.append(session, GATEWAY, "site.approve", row.id, before=before, after=after)
    return _reply(enrolment, session, row, pending)


def _reply(enrolment: Enrolment, session: Session, row: Site, request: Request) -> link.JoinReply:
    reply = link.JoinReply(state=request.state, message=request.reason, fingerprint=request.fingerprint, site=row.id)
    if request.state == "waiting":
        command = f"fl server site approve {row.id} --fingerprint {request.fingerprint}"
        reply.message = f"waiting for an operator's approval: {command}"
        reply.again_after_s = SOON_S if enrolment.registry.now() - request.asked_s < 2 * REISSUE_AFTER_S else LATER_S
    elif request.state == "approved":
        certificate = session.get_one(Certificate, request.certificate)
        if certificate.ended_s is not None:
            reply.state, reply.message = "refused", certificate.ended_why
        elif enrolment.registry.now() > certificate.expires_s:
            reply.state = "refused"
            reply.message = f"the certificate was not fetched before it expired at {iso(certificate.expires_s)}"
        else:
            reply.certificates.CopyFrom(_certificates(enrolment, certificate))
            stored = enrolment.registry.marks.merge_stored(row.number, row.ledger_marks)
            if stored or row.seen_s is not None:
                reply.has_run_before = True
                reply.ledger_marks = json.dumps(spent_budget.complete(session, row.id, stored))
    return reply


def _check_keys(session: Session, row: Site, keys: PublicKeys, *, must_be_new: bool) -> None:
    """Refuse keys that belong to another site, and keys that must not be reused."""
    hint = "generate new keys: fl site join --new-keys"
    for kind, public in dataclasses.asdict(keys).items():
        known = session.get(Key, hashlib.sha256(public).hexdigest())
        column = getattr(Request, kind)
        other_requests = select(Request).where(column == public, Request.site != row.number, Request.state == "waiting")
        if (known is not None and known.site != row.number) or session.scalar(other_requests.limit(1)):
            raise RefusedError(f"the {kind} key belongs to another site; {hint}")
        if known is not None and must_be_new:
            raise RefusedError(f"the {kind} key was used by this site before, but this token requires new keys; {hint}")
        if known is not None and kind == "node" and known.until_s is not None:
            raise RefusedError(f"the node key was replaced earlier, and Flower registers a key only once; {hint}")


def _note_refusal(enrolment: Enrolment, der: bytes, message: str) -> None:
    """Record a refusal in the site's history, unless it repeats the previous entry."""
    with enrolment.registry.store.write() as session:
        token = session.scalar(select(Token).where(Token.certificate_sha256 == hashlib.sha256(der).hexdigest()))
        if token is None:
            return
        last = session.scalar(select(Event).where(Event.site == token.site).order_by(Event.number.desc()).limit(1))
        if last is None or (last.what, last.words) != ("refused", message):
            record_site_event(session, token.site, enrolment.registry.now(), "refused", message)


# ---- approval ----


def waiting(it: Enrolment) -> list[WaitingSite]:
    """Return the sites that await approval, the oldest request first."""
    with it.registry.store.read() as session:
        rows = session.execute(
            select(Site.id, Request.fingerprint, Request.asked_s, Request.version)
            .join_from(Request, Site, Site.number == Request.site)
            .where(Request.state == "waiting")
            .order_by(Request.asked_s)
        )
        return [WaitingSite(*row) for row in rows]


def approve(it: Enrolment, site: str, *, fingerprint: str, by: str) -> None:
    """Approve a site's pending enrolment request.

    Args:
        it: The enrolment context.
        site: Site ID.
        fingerprint: The key fingerprint that the operator verified, so that the request cannot be swapped meanwhile.
        by: The approving operator.

    Raises:
        ConfigError: If the site has no pending request, or the fingerprint does not match.
    """
    with it.registry.store.write() as session:
        row, request = _waiting(session, site)
        if request.fingerprint != fingerprint.strip().lower():
            raise ConfigError(
                f"{site} requested enrolment with other keys than {fingerprint.strip()[:40]}",
                hint="do not approve; ask the site's owner what install.sh or fl site join printed",
            )
        _approve(it, session, row, request, by)


def refuse(it: Enrolment, site: str, *, reason: str, by: str) -> None:
    """Reject a site's pending enrolment request. Its token stays consumed.

    Raises:
        ConfigError: If the site has no pending request.
    """
    with it.registry.store.write() as session:
        row, request = _waiting(session, site)
        now_s = it.registry.now()
        request.state, request.reason = "refused", reason
        request.decided_s, request.decided_by = now_s, by[:64]
        record_site_event(session, row.number, now_s, "refused", f"by {by}: {reason}")


def _waiting(session: Session, site: str) -> tuple[Site, Request]:
    row = find(session, site)
    request = session.scalar(select(Request).where(Request.site == row.number, Request.state == "waiting"))
    if request is None:
        raise ConfigError(f"{site} is not waiting for approval; it is {row.state}", hint="fl server site list")
    return row, request


def _approve(enrolment: Enrolment, session: Session, row: Site, request: Request, by: str) -> None:
    now_s = enrolment.registry.now()
    keys = PublicKeys(request.transport, request.node, request.identity)
    # Approval may come days after the request, so check the keys again.
    _check_keys(session, row, keys, must_be_new=session.get_one(Token, request.token).new_keys)
    valid = update(Certificate).where(Certificate.site == row.number, Certificate.ended_s.is_(None))
    reason = f"{row.id} joined again at {iso(now_s)}, with another certificate"
    session.execute(valid.values(ended_s=now_s, ended_why=reason))
    for kind, public in dataclasses.asdict(keys).items():
        _activate_key(session, row, kind, public, now_s)
    issued = enrolment.ca.issue_site(row.id, keys.transport, days=enrolment.certificate_days, now_s=now_s)
    request.certificate = store_certificate(session, row, keys.transport, issued, now_s).sha256
    request.state, request.decided_s, request.decided_by = "approved", now_s, by[:64]
    if row.state != "quarantined":  # only an operator can lift a quarantine
        row.state, row.reason, row.changed_s = "active", "", now_s
    record_site_event(session, row.number, now_s, "approved", f"by {by}, keys {request.fingerprint}")
    bump_revision(session)


def _activate_key(session: Session, row: Site, kind: str, public: bytes, now_s: float) -> None:
    """Make a key the site's current key of its kind, retiring the previous one."""
    digest = hashlib.sha256(public).hexdigest()
    live = live_key(session, row.number, kind)
    if live is not None and live.sha256 != digest:
        live.until_s = now_s
    known = session.get(Key, digest)
    if known is None:
        session.add(Key(sha256=digest, site=row.number, kind=kind, public=public, since_s=now_s))
    else:
        known.until_s = None
    session.flush()


def store_certificate(session: Session, row: Site, public: bytes, issued: Issued, now_s: float) -> Certificate:
    """Add a certificate that was issued at ``now_s`` to those that the gateway accepts."""
    certificate = Certificate(
        sha256=hashlib.sha256(issued.der).hexdigest(),
        site=row.number,
        key=hashlib.sha256(public).hexdigest(),
        der=issued.der,
        issued_s=now_s,
        expires_s=issued.expires_s,
        authority=issued.authority,
        ended_why="",
    )
    session.add(certificate)
    row.holds_until_s = 0.0
    session.flush()
    return certificate


# ---- renewal ----


def renew(it: Enrolment, admitted: Admitted, request: link.CertificateRequest) -> link.Certificates:
    """Issue a site's next certificate. The previous one stays valid until it expires, so that no call is dropped.

    Raises:
        RefusedError: If the request is for another site or key, or the site was revoked meanwhile.
    """
    now_s = it.registry.now()
    with it.registry.store.write() as session:
        row = session.get_one(Site, admitted.number)
        if row.state not in ("active", "quarantined"):
            raise RefusedError(f"the site {row.id} is {row.state}")
        public = read_request(request.transport_csr, row.id)
        digest = hashlib.sha256(public).hexdigest()
        known = session.get(Key, digest)
        if known is not None and known.site != row.number:
            raise RefusedError("the transport key belongs to another site")
        if known is not None and (known.kind != "transport" or known.until_s is not None):
            raise RefusedError("the transport key was replaced earlier")
        valid = select(Certificate).where(Certificate.key == digest, Certificate.ended_s.is_(None))
        # After the clock was set back, certificates from the future must not count as recent.
        is_recent = Certificate.issued_s.between(now_s - REISSUE_AFTER_S, now_s + REISSUE_AFTER_S)
        recent = session.scalar(valid.where(is_recent).limit(1))
        if recent is None or now_s >= _due_s(recent):
            _activate_key(session, row, "transport", public, now_s)
            issued = it.ca.issue_site(row.id, public, days=it.certificate_days, now_s=now_s)
            recent = store_certificate(session, row, public, issued, now_s)
        return _certificates(it, recent)


def _certificates(enrolment: Enrolment, certificate: Certificate) -> link.Certificates:
    return link.Certificates(
        transport_chain=Issued(certificate.der, certificate.expires_s, certificate.authority).pem,
        authorities=enrolment.ca.bundle(enrolment.registry.now()),
        renew_after_s=max(0.0, _due_s(certificate) - enrolment.registry.now()),
    )


def _due_s(certificate: Certificate) -> float:
    """Return the time at which a certificate is due for renewal."""
    return certificate.issued_s + RENEW_AT * (certificate.expires_s - certificate.issued_s)
