"""Create single-use join tokens for enrolment. The centre stores a token's certificate digest, but not its key."""

from __future__ import annotations

import hashlib
import secrets

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.config import check_site_name
from fl.errors import ConfigError
from fl.link.token import JoinToken
from fl.secagg.roster import iso
from server.registry.ca import DAY_S
from server.registry.enrolment import Enrolment
from server.store.rows import find, record_site_event
from server.store.tables import Key, Site, Token

HOUR_S = 3600.0
CERTIFICATE_GRACE_S = 14 * DAY_S
"""A token's certificate outlives the token by this long, so that a late site gets a clear error instead of a failed
TLS handshake, and so that an operator has time to approve."""


def invite(it: Enrolment, site: str) -> JoinToken:
    """Create a new site and its join token.

    Raises:
        ConfigError: If the site already exists, or the ID is invalid.
    """
    check_site_name(site)
    now_s = it.registry.now()
    with it.registry.store.write() as session:
        if session.scalar(select(Site).where(Site.id == site)):
            raise ConfigError(
                f"site {site} already exists",
                hint=f"create a new token for it with fl server site rejoin {site}",
            )
        row = Site(id=site, state="invited", reason="", created_s=now_s, changed_s=now_s, report="")
        session.add(row)
        session.flush()
        return _token(it, session, row, new_keys=False)


def reinvite(it: Enrolment, site: str) -> JoinToken:
    """Create a new join token for an existing site that lost its keys, was revoked, or let its certificate expire.

    A revoked or renamed site must use new keys. Its current credentials are unaffected until it enrols again.

    Raises:
        ConfigError: If there is no such site.
    """
    with it.registry.store.write() as session:
        row = find(session, site)
        had_keys = session.scalar(select(Key).where(Key.site == row.number).limit(1)) is not None
        return _token(it, session, row, new_keys=had_keys and row.state in ("revoked", "invited"))


def withdraw(enrolment: Enrolment, site: str) -> str:
    """Withdraw a site's unused join token, and return the token's ID.

    Raises:
        ConfigError: If there is no such site, or it has no unused token.
    """
    with enrolment.registry.store.write() as session:
        row = find(session, site)
        unused = select(Token).where(Token.site == row.number, Token.withdrawn_s.is_(None), Token.used_s.is_(None))
        if (token := session.scalar(unused)) is None:
            raise ConfigError(
                f"{site} has no unused join token", hint=f"if it has joined: fl server site revoke {site}"
            )
        token.withdrawn_s, row.holds_until_s = enrolment.registry.now(), 0.0
        record_site_event(session, row.number, enrolment.registry.now(), "withdrawn", f"token {token.id}")
        return token.id


def _token(enrolment: Enrolment, session: Session, row: Site, *, new_keys: bool) -> JoinToken:
    now_s = enrolment.registry.now()
    enrolment.registry.withdraw_tokens(session, row, "a newer token was issued for this site", now_s)
    token_id, expires_s = secrets.token_hex(8), int(now_s + enrolment.token_hours * HOUR_S)
    issued, key = enrolment.ca.issue_enrolment(token_id, until_s=expires_s + CERTIFICATE_GRACE_S, now_s=now_s)
    digest = hashlib.sha256(issued.der).hexdigest()
    session.add(
        Token(
            id=token_id,
            site=row.number,
            certificate_sha256=digest,
            issued_s=now_s,
            expires_s=float(expires_s),
            new_keys=new_keys,
        )
    )
    record_site_event(session, row.number, now_s, "invited", f"token {token_id}, until {iso(expires_s)}")
    return JoinToken(
        id=token_id,
        site=row.id,
        expires_s=expires_s,
        gateways=enrolment.addresses,
        authorities=tuple(authority.der for authority in reversed(enrolment.ca.trusted(now_s))),
        certificate=issued.der,
        key=key,
        roster_authority=enrolment.roster_authority,
        new_keys=new_keys,
    )
