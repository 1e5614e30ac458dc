"""Who is signed in. Sessions are only in memory, so that a backup has none, and a full disk locks nobody out."""

from __future__ import annotations

import dataclasses
import secrets
import time
from collections.abc import Callable

from edge.console import users
from edge.home import Home

IDLE_S = 3600.0
LIFETIME_S = 8 * 3600.0
MAX_PER_USER = 10


@dataclasses.dataclass(slots=True, kw_only=True)
class Session:
    """One browser of a user."""

    user: users.User
    csrf: str = dataclasses.field(repr=False)
    started_s: float
    used_s: float

    @property
    def name(self) -> str:
        """The user's name."""
        return self.user.name


class Sessions:
    """The open sessions, for use in the event loop only.

    Attributes:
        clock: The wall clock, because the monotonic one stops while a computer sleeps.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self._by_digest: dict[str, Session] = {}
        self.clock: Callable[[], float] = time.time

    def open(self, user: users.User) -> str:
        """Start a session, and return its cookie. Beyond the limit, the user's oldest session ends."""
        self._by_digest = {key: session for key, session in self._by_digest.items() if self._is_valid(session)}
        own_keys = [key for key, session in self._by_digest.items() if session.user == user]
        if len(own_keys) >= MAX_PER_USER:
            del self._by_digest[own_keys[0]]
        cookie = secrets.token_urlsafe(32)
        now_s = self.clock()
        session = Session(user=user, csrf=secrets.token_urlsafe(32), started_s=now_s, used_s=now_s)
        self._by_digest[users.sha256(cookie)] = session
        return cookie

    def resume(self, cookie: str) -> Session | None:
        """Return a cookie's session, unless it has expired, or its token has expired or was replaced or removed."""
        session = self._by_digest.get(users.sha256(cookie))
        if session is None or not self._is_valid(session):
            self.close(cookie)
            return None
        session.used_s = self.clock()
        return session

    def close(self, cookie: str) -> None:
        """End a session, if it exists."""
        self._by_digest.pop(users.sha256(cookie), None)

    def _is_valid(self, session: Session) -> bool:
        ends_s = min(session.started_s + LIFETIME_S, session.used_s + IDLE_S, session.user.expires_s)
        return self.clock() < ends_s and users.is_current(self._home, session.user)
