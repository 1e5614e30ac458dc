"""The stored users of the owner's console, and the expiry of their tokens. ``edge.console.users`` changes them."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
from pathlib import Path

from edge.home import Home
from fl.config import load
from fl.errors import ConfigError

DAY_S = 86_400.0
TOKEN_DAYS = 90.0
MAX_TOKEN_DAYS = 730.0
WARNING_S = 14 * DAY_S


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class User:
    """A person with an access token."""

    name: str
    added: str
    token_sha256: str
    """A token has 256 random bits, so it needs neither a slow hash nor a limit on attempts."""
    expires_s: float
    read_only: bool = False
    """Whether the person may only read, and decides nothing."""

    @property
    def expires(self) -> str:
        """The token's expiry in ISO 8601."""
        return f"{self._expiry:%Y-%m-%dT%H:%M:%SZ}"

    def is_expired(self, now_s: float) -> bool:
        """Whether the token no longer signs in."""
        return now_s >= self.expires_s

    def needs_renewal(self, now_s: float) -> bool:
        """Whether the token has expired, or soon will."""
        return self.is_expired(now_s + WARNING_S)

    def describe_expiry(self, now_s: float) -> str:
        """Return the end of a sentence about the token."""
        return f"{'expired' if self.is_expired(now_s) else 'expires'} on {self._expiry:%Y-%m-%d at %H:%M} UTC"

    @property
    def _expiry(self) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self.expires_s, datetime.UTC)


def directory(home: Home) -> Path:
    """Return the directory that has one file for each user."""
    return home.path / "console" / "users"


def read(path: Path) -> User | None:
    """Return the user in a file. A damaged file authenticates nobody."""
    with contextlib.suppress(OSError, ValueError, TypeError, OverflowError, ConfigError):
        user = load(User, dict(json.loads(path.read_bytes())))
        datetime.datetime.fromtimestamp(user.expires_s, datetime.UTC)  # refuses a number that is no date
        return user
    return None


def read_all(home: Home) -> list[User]:
    """Return the users in the order of their names."""
    users = filter(None, map(read, directory(home).glob("*.json")))
    return sorted(users, key=lambda user: user.name.casefold())


def needing_renewal(home: Home, now_s: float) -> list[User]:
    """Return the users whose tokens have expired, or soon will."""
    return [user for user in read_all(home) if user.needs_renewal(now_s)]
