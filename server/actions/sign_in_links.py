"""Links that sign the user of a local federation in to its dashboard, once.

``fl up`` has no users at first, and the local operator's token opens no session. A link therefore belongs to the admin
``local-admin``, whom the first link creates. The store keeps only the SHA-256 of a link's code.
"""

from __future__ import annotations

import secrets

from sqlalchemy import delete, select

from fl.errors import ConfigError
from server.actions.users import NewSession, UserActions, digest, person
from server.store import audit
from server.store.audit import Actor
from server.store.tables import SignInLink, User

USER = "local-admin"
PATH = "/sign-in/link"
EXPIRES_IN_S = 3600


class SignInLinks:
    """Issues and redeems the links.

    Args:
        users: Provides the store and the clock, and opens the sessions.
    """

    def __init__(self, users: UserActions) -> None:
        self._users = users
        self._store = users.store

    def issue(self, actor: Actor) -> str:
        """Return the path and query of a new link.

        Raises:
            ConfigError: If ``USER`` is disabled.
        """
        code = secrets.token_urlsafe(32)
        now_s = self._users.now()
        own_user = select(User).where(User.name == USER)
        with self._store.write() as session:
            if session.scalar(own_user) is None:
                self._users.add_user(actor, USER, "admin")
            user = session.scalars(own_user).one()
            if user.disabled_s is not None:
                raise ConfigError(f"the user {USER} is disabled", hint=f"fl server user enable {USER}")
            session.execute(delete(SignInLink).where(SignInLink.expires_s < now_s))
            session.add(SignInLink(sha256=digest(code), user=user.number, expires_s=now_s + EXPIRES_IN_S))
            audit.append(session, actor, "session.link", USER)
        return f"{PATH}?code={code}"

    def redeem(self, code: str, address: str, *, hours: float) -> NewSession | None:
        """Delete a link and open its session; ``None`` if the link is unknown, used or expired."""
        with self._store.write() as session:
            link = session.get(SignInLink, digest(code))
            if link is None:
                return None
            session.delete(link)
            user = session.get_one(User, link.user)
            if link.expires_s < self._users.now() or user.disabled_s is not None:
                return None
            actor = Actor(who=user.name, via="web", address=address)
            return self._users.open_session(actor, person(user), hours=hours)
