"""Read model of the open site invitations. Used by the API and the dashboard."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from typing import Literal

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.store.tables import Request, Site, Token
from server.views.page import Page, check_limit


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class InvitationRow:
    """A site's join token that has not led to an enrolment yet. The token itself is not stored."""

    site: str
    state: Literal["open", "expired", "pending"]
    """``pending``: the site has used the token, and is waiting for approval."""
    issued_s: float
    expires_s: float


def invitations(session: Session, now_s: float, *, limit: int = 200, after: str = "") -> Page[InvitationRow]:
    """Return a page of invitations, ordered by site. A site has at most one.

    Raises:
        InputError: If the limit is invalid.
    """
    check_limit(limit)
    found = session.execute(
        select(Site.id, Token.issued_s, Token.expires_s, Request.state)
        .join(Token, Token.site == Site.number)
        .outerjoin(Request, Request.token == Token.id)
        .where(Token.withdrawn_s.is_(None), Token.used_s.is_(None) | (Request.state == "waiting"), Site.id > after)
        .order_by(Site.id)
        .limit(limit + 1)
    ).all()
    rows = tuple(
        InvitationRow(
            site=site,
            state="pending" if request == "waiting" else "expired" if expires_s < now_s else "open",
            issued_s=issued_s,
            expires_s=expires_s,
        )
        for site, issued_s, expires_s, request in found[:limit]
    )
    return Page(rows, rows[-1].site if len(found) > limit else None)


def unused_token_ids(session: Session, sites: Collection[str]) -> dict[str, str]:
    """Return the ID of each of these sites' unused join token, if it has one."""
    is_unused = Token.withdrawn_s.is_(None) & Token.used_s.is_(None)
    query = select(Site.id, Token.id).join(Token, Token.site == Site.number).where(is_unused, Site.id.in_(sites))
    return dict(session.execute(query).all())
