"""Login for Flower's CLI, modelled on the OAuth device authorisation grant (RFC 8628).

``flwr login`` starts a request and receives two codes. It polls with the secret *device code*, while the user opens a
dashboard URL with the *user code* and approves the request. The next poll deletes the request and returns an access
token, which is valid only for Flower's Control API.
"""

from __future__ import annotations

import dataclasses
import secrets

from sqlalchemy import delete, func, select
from sqlalchemy.orm import Session

from fl.errors import BusyError, RefusedError
from server.actions.users import UserActions, digest, find_user
from server.store import audit
from server.store.audit import Actor
from server.store.tables import User
from server.store.tables.device_logins import DeviceLogin
from server.views.page import NotFoundError

TOKEN_PREFIX = "flcli_"  # noqa: S105
"""Marks a token that is limited to the Control API. The stored hash covers the prefix, so it cannot be removed."""
TOKEN_NAME = "flwr login"  # noqa: S105
TOKEN_DAYS = 30
EXPIRES_IN_S = 600
MAX_REQUESTS = 1000
"""Maximum number of stored requests, which anyone can start without signing in."""
CODE_LETTERS = "BCDFGHJKLMNPQRSTVWXZ"
"""The alphabet of RFC 8628, section 6.1. Twelve letters have 51 bits."""
RETRY_HINT = "run flwr login again"


@dataclasses.dataclass(frozen=True, slots=True)
class LoginRequest:
    """A pending request, as shown to the user who decides on it."""

    user_code: str
    address: str
    created_s: float


class DeviceLogins:
    """Starts, approves and redeems login requests.

    Args:
        users: Provides the store and the clock, and issues the tokens.
    """

    def __init__(self, users: UserActions) -> None:
        self._users, self._store = users, users.store

    def start(self, address: str) -> tuple[str, str]:
        """Store a new request, and return its device code and its user code.

        Raises:
            BusyError: If ``MAX_REQUESTS`` are stored.
        """
        device_code, now_s = secrets.token_urlsafe(32), self._users.now()
        user_code = "-".join("".join(secrets.choice(CODE_LETTERS) for _ in range(4)) for _ in range(3))
        with self._store.write() as session:
            session.execute(delete(DeviceLogin).where(DeviceLogin.expires_s < now_s))
            if session.execute(select(func.count()).select_from(DeviceLogin)).scalar_one() >= MAX_REQUESTS:
                raise BusyError("too many logins are waiting for approval", hint="retry in a few minutes")
            row = DeviceLogin(sha256=digest(device_code), user_code=user_code, address=address[:64], state="pending")
            row.created_s, row.expires_s = now_s, now_s + EXPIRES_IN_S
            session.add(row)
        return device_code, user_code

    def find(self, user_code: str) -> LoginRequest:
        """Return a pending request.

        Raises:
            NotFoundError: If the code is unknown, has expired or was already used.
        """
        with self._store.read() as session:
            row = self._pending(session, user_code)
        return LoginRequest(row.user_code, row.address, row.created_s)

    def decide(self, actor: Actor, user_code: str, *, is_approved: bool) -> None:
        """Approve or deny a pending request. An approved request gets a token of the actor.

        Raises:
            NotFoundError: As ``find``.
        """
        with self._store.write() as session:
            row = self._pending(session, user_code)
            row.state, row.user = "approved" if is_approved else "denied", find_user(session, actor.who).number
            row.token = actor.token_sha256
            action = "login.approve" if is_approved else "login.deny"
            audit.append(session, actor, action, actor.who, after={"code": user_code, "requested_from": row.address})

    def redeem(self, device_code: str, address: str) -> str | None:
        """Return the access token of an approved request, once; ``None`` while the request is pending.

        Raises:
            NotFoundError: If the code is unknown, has expired or was already redeemed.
            RefusedError: If the request was denied, or the token of the session that approved it has ended.
            ConfigError: If the user was disabled after approving it.
        """
        with self._store.read() as session:  # most polls find no decision, and need not take the write lock
            if not self._is_approved(session.get(DeviceLogin, digest(device_code))):
                return None
        with self._store.write() as session:
            row = session.get(DeviceLogin, digest(device_code))
            if not self._is_approved(row) or row is None:
                return None
            name = session.get_one(User, row.user).name
            session.delete(row)
            actor = Actor(who=name, via="api", address=address, token_sha256=row.token)
            return self._users.add_token(actor, name, TOKEN_NAME, days=TOKEN_DAYS, prefix=TOKEN_PREFIX).secret

    def _is_approved(self, row: DeviceLogin | None) -> bool:
        if row is None or row.expires_s < self._users.now():
            raise _not_found()
        if row.state == "denied":
            raise RefusedError("the login was denied in the dashboard", hint=RETRY_HINT)
        return row.state == "approved"

    def _pending(self, session: Session, user_code: str) -> DeviceLogin:
        if not set(user_code) <= {*CODE_LETTERS, "-"}:  # PostgreSQL rejects a null character in a query
            raise _not_found()
        row = session.scalar(select(DeviceLogin).where(DeviceLogin.user_code == user_code))
        if row is None or row.state != "pending" or row.expires_s < self._users.now():
            raise _not_found()
        return row


def _not_found() -> NotFoundError:
    return NotFoundError("the login code is unknown, expired or already used", hint=RETRY_HINT)
