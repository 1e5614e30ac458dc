"""The people who may sign in. Each has one file in ``console/users/``, so that a removal needs no disk space."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import hashlib
import hmac
import json
import os
import re
import secrets
import unicodedata
from pathlib import Path

from edge.egress.entries import describe_owner
from edge.egress.log import open_log
from edge.home import Home
from fl import console
from fl.config import load
from fl.errors import ConfigError, StorageError
from fl.system._file_errors import writing
from fl.system._handles import open_descriptor
from fl.system.files import sync_directory, write_atomic

TOKEN_PREFIX = "flsite_"  # noqa: S105
MAX_NAME_CHARS = 64


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class User:
    """A person with an access token."""

    name: str
    added: str
    token_sha256: str
    """A token has 256 random bits, so it needs neither a slow hash nor a limit on attempts."""
    read_only: bool = False
    """Whether the person may only read, and decides nothing."""


def add(home: Home, name: str, *, read_only: bool = False) -> str:
    """Add a person, and return their token, which is not stored.

    Raises:
        ConfigError: If the name is invalid or taken.
        StorageError: If the file or its entry in the egress log cannot be written.
    """
    if not (name.isprintable() and len(name) <= MAX_NAME_CHARS and re.fullmatch(r"\w(.*\S)?", name)):
        raise ConfigError(
            f"the name {name[:80]!a} must start with a letter and have at most {MAX_NAME_CHARS} printable characters",
            hint="give the person's full name, without a space at the end",
        )
    token = TOKEN_PREFIX + secrets.token_hex(32)
    now = datetime.datetime.now(datetime.UTC)
    user = User(name=name, added=f"{now:%Y-%m-%dT%H:%M:%SZ}", token_sha256=sha256(token), read_only=read_only)
    path = _path(home, name)
    with writing(path):
        _check_account(home)
        for directory in (path.parent.parent, path.parent):
            directory.mkdir(mode=0o700, exist_ok=True)
        with open_descriptor(path.parent, os.O_RDONLY | os.O_DIRECTORY, lock=True):
            if _read(path):
                raise ConfigError(
                    f"the console already has the user {name!r}",
                    hint="to replace the token, first run fl site console user remove NAME",
                )
            _record(home, "added", name, read_only=read_only)
            write_atomic(path, json.dumps(dataclasses.asdict(user)), mode=0o600)
    return token


def remove(home: Home, name: str) -> None:
    """Remove a person, which also ends their sessions. A log that cannot be written does not prevent that.

    Raises:
        ConfigError: If there is no such user.
        StorageError: If the file cannot be deleted.
    """
    path = _path(home, name)
    with writing(path):
        if not path.exists():
            raise ConfigError(f"the console has no user {name[:80]!r}", hint="fl site console user list")
        user = _read(path)
        path.unlink()
        sync_directory(path.parent)
    try:
        _check_account(home)
        _record(home, "removed", user.name if user else name, read_only=bool(user and user.read_only))
    except (ConfigError, StorageError) as err:
        console.warn(f"the removal is not in the egress log: {err.message}")


def read_all(home: Home) -> list[User]:
    """Return the users in the order of their names. A damaged file authenticates nobody."""
    users = filter(None, map(_read, _directory(home).glob("*.json")))
    return sorted(users, key=lambda user: user.name.casefold())


def with_token(home: Home, token: str) -> User | None:
    """Return the user who has this token."""
    digest = sha256(token.strip()).encode()
    return next((user for user in read_all(home) if hmac.compare_digest(user.token_sha256.encode(), digest)), None)


def is_current(home: Home, user: User) -> bool:
    """Whether a user still exists, with the same token."""
    return _read(_path(home, user.name)) == user


def sha256(text: str) -> str:
    """Return the digest of any text, in hexadecimal."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()


def _check_account(home: Home) -> None:
    if os.geteuid() == 0 and home.site_file.stat().st_uid != 0:
        raise ConfigError(
            f"{home.site_file} belongs to another account, whose console could not read a file of root",
            hint="run this command as the site's account, for example with sudo -u",
        )


def _record(home: Home, outcome: str, name: str, *, read_only: bool) -> None:
    reason = f"{outcome} the {'read-only ' if read_only else ''}console user {name}"
    with open_log(home.egress) as log:
        log.append("console_user", {"outcome": outcome, "name": name, "read_only": read_only, **describe_owner(reason)})


def _directory(home: Home) -> Path:
    return home.path / "console" / "users"


def _path(home: Home, name: str) -> Path:
    key = unicodedata.normalize("NFKC", name).casefold()
    return _directory(home) / f"{sha256(key)[:32]}.json"


def _read(path: Path) -> User | None:
    with contextlib.suppress(OSError, ValueError, TypeError, ConfigError):
        return load(User, dict(json.loads(path.read_bytes())))
    return None
