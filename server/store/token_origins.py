"""Finds the access tokens that descend from a token or a user: whoever had the one may know the others' secrets."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.store.tables import AccessToken, User


def created_with(session: Session, token: AccessToken, now_s: float) -> list[AccessToken]:
    """Return the valid tokens that a token or its sessions created, also through other tokens, oldest first."""
    children = session.scalars(select(AccessToken).where(AccessToken.parent == token.sha256))
    return _with_descendants(session, children, now_s)


def created_by(session: Session, user: User, now_s: float) -> list[AccessToken]:
    """Return the valid tokens of other users that a user created, also through other tokens, oldest first."""
    children = session.scalars(select(AccessToken).where(AccessToken.created_by == user.name))
    return [token for token in _with_descendants(session, children, now_s) if token.user != user.number]


def _with_descendants(session: Session, tokens: Iterable[AccessToken], now_s: float) -> list[AccessToken]:
    """The search continues through revoked and expired tokens, which would otherwise hide what they created."""
    pending = list(tokens)
    children: dict[str | None, list[AccessToken]] = defaultdict(list)
    for token in session.scalars(select(AccessToken)):
        children[token.parent].append(token)
    valid: dict[str, AccessToken] = {}
    while pending:
        token = pending.pop()
        pending += children.pop(token.sha256, ())
        if token.is_valid(now_s):
            valid[token.sha256] = token
    return sorted(valid.values(), key=lambda token: (token.created_s, token.sha256))
