"""Record certificate renewals that the store has lost, so that their sites stay connected. Called by ``registrar``.

A store that was restored from a backup, or a database replica that was promoted, lacks the latest certificates. A site
keeps its transport key when it renews. An unknown certificate is therefore accepted if a trusted CA signed it for the
current transport key of an active or quarantined site. A stolen CA key still admits nobody, because the TLS handshake
requires the site's private key.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import logging

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import RefusedError
from fl.link.identity import BACKDATED_S, certificate_subject, spki
from fl.secagg.roster import iso
from server.registry.ca import Issued, TransportCA
from server.registry.enrolment import GATEWAY, Enrolment, store_certificate
from server.registry.sites import rejoin_hint
from server.store import audit
from server.store.rows import record_site_event
from server.store.tables import Certificate, Key, Site

log = logging.getLogger(__name__)


def record(enrolment: Enrolment, der: bytes) -> bool:
    """Add an unknown certificate to the store if it renews an approved key.

    Returns:
        Whether the store now has the certificate; false if it is not a site certificate of a trusted CA.

    Raises:
        RefusedError: If the CA signed it for a site or key that is not approved. The message is for the site's owner.
    """
    try:
        certificate, subject = x509.load_der_x509_certificate(der), certificate_subject(der)
    except (ValueError, RefusedError):
        return False
    key, now_s = certificate.public_key(), enrolment.registry.now()
    authority = _issuer(enrolment.ca, certificate, now_s)
    if authority is None or subject.kind != "site" or not isinstance(key, ec.EllipticCurvePublicKey):
        return False
    store, public = enrolment.registry.store, spki(key)
    with store.read() as session:  # so that a refused site's retries never take the write lock
        _approved_site(session, subject.name, public)
    with store.write() as session:
        row = _approved_site(session, subject.name, public)
        if session.get(Certificate, hashlib.sha256(der).hexdigest()) is None:
            issued_s = certificate.not_valid_before_utc.timestamp() + BACKDATED_S
            issued = Issued(der, certificate.not_valid_after_utc.timestamp(), authority)
            stored = store_certificate(session, row, public, issued, issued_s)
            record_site_event(session, row.number, now_s, "renewed", f"at {iso(issued_s)}, missing from the store")
            audit.append(session, GATEWAY, "site.recover_certificate", row.id, after={"sha256": stored.sha256})
    return True


def _issuer(ca: TransportCA, certificate: x509.Certificate, now_s: float) -> int | None:
    """Return the number of the trusted CA that signed a certificate."""
    for authority in ca.trusted(now_s):
        with contextlib.suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(authority.certificate)
            return authority.number
    return None


def _approved_site(session: Session, site: str, public: bytes) -> Site:
    """Return the site if this is its current transport key, and raise ``RefusedError`` otherwise."""
    row = session.scalar(select(Site).where(Site.id == site))
    key = session.get(Key, hashlib.sha256(public).hexdigest())
    if row is None or key is None or (key.site, key.kind) != (row.number, "transport"):
        command = f"fl server site {'invite' if row is None else 'rejoin'} {site}"
        _warn_once(site, command)
        raise RefusedError(
            "this certificate was not issued by this centre's registry, or the centre was restored from a backup that "
            f"predates this site's enrolment; ask the operator for a token: {command}"
        )
    if row.state not in ("active", "quarantined"):
        raise RefusedError(f"the site {site} is {row.state}; {rejoin_hint(site)}")
    if key.until_s is not None:
        raise RefusedError(f"this key of {site} was replaced at {iso(key.until_s)}; {rejoin_hint(site)}")
    return row


@functools.lru_cache(maxsize=4096)
def _warn_once(site: str, command: str) -> None:
    log.warning("refused %s, whose key is not in the store; if it enrolled after a restored backup: %s", site, command)
