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
import time
import unicodedata
from collections.abc import Iterator
from pathlib import Path

from edge.home import Home
from edge.owner.egress.entries import describe_owner
from edge.owner.egress.log import open_log
from edge.status import console_users
from edge.status.console_users import User as User
from edge.status.console_users import read_all as read_all
from fl import console
from fl.config import check_range
from fl.errors import ConfigError, StorageError
from fl.system.files import sync_directory, write_atomic
from fl.system.files.file_errors import writing
from fl.system.handles import open_descriptor

TOKEN_PREFIX = "flsite_"  # noqa: S105
MAX_NAME_CHARS = 64


def add(home: Home, name: str, *, read_only: bool = False, days: float = console_users.TOKEN_DAYS) -> str:
    """Add a person, and return their token, which is not stored.

    Raises:
        ConfigError: If the name is invalid or taken, or the validity is out of range.
        StorageError: If the file or its entry in the egress log cannot be written.
    """
    if not (name.isprintable() and len(name) <= MAX_NAME_CHARS and re.fullmatch(r"\w(.*\S)?", name)):
        raise ConfigError(
            f"the name {name[:80]!a} must start with a letter and have at most {MAX_NAME_CHARS} printable characters",
            hint="give the person's full name, without a space at the end",
        )
    token = _new_token()
    added = f"{datetime.datetime.now(datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"
    user = User(name=name, added=added, token_sha256=sha256(token), expires_s=_expiry_s(days), read_only=read_only)
    path = _path(home, name)
    with writing(path):
        _check_account(home)
        for directory in (path.parent.parent, path.parent):
            directory.mkdir(mode=0o700, exist_ok=True)
    with _locked(path):
        if console_users.read(path):
            raise ConfigError(f"the console already has the user {name!r}", hint="fl site console user renew NAME")
        _store(home, "added", user)
    return token


def renew(home: Home, name: str, *, days: float = console_users.TOKEN_DAYS) -> str:
    """Replace a person's token, which ends their sessions, and return the new one.

    Raises:
        ConfigError: If there is no such user, or the validity is out of range.
        StorageError: If the file or its entry in the egress log cannot be written.
    """
    token = _new_token()
    expires_s = _expiry_s(days)
    path = _existing_path(home, name)
    with _locked(path):
        _check_account(home)
        user = console_users.read(path)
        if user is None:
            raise ConfigError(f"the file of {name!r} is damaged: {path}", hint="fl site console user add NAME")
        _store(home, "renewed", dataclasses.replace(user, token_sha256=sha256(token), expires_s=expires_s))
    return token


def remove(home: Home, name: str) -> None:
    """Remove a person, which also ends their sessions. A log that cannot be written does not prevent that.

    Raises:
        ConfigError: If there is no such user.
        StorageError: If the file cannot be deleted.
    """
    path = _existing_path(home, name)
    with _locked(path):
        user = console_users.read(path)
        path.unlink()
        sync_directory(path.parent)
    try:
        _check_account(home)
        _record(home, "removed", user.name if user else name, read_only=bool(user and user.read_only))
    except (ConfigError, StorageError) as err:
        console.warn(f"the removal is not in the egress log: {err.message}")


def with_token(home: Home, token: str) -> User | None:
    """Return the user who has this token, even if it has expired."""
    digest = sha256(token.strip()).encode()
    return next((user for user in read_all(home) if hmac.compare_digest(user.token_sha256.encode(), digest)), None)


def is_current(home: Home, user: User) -> bool:
    """Whether a user still exists, with the same token."""
    return console_users.read(_path(home, user.name)) == user


def sha256(text: str) -> str:
    """Return the digest of any text, in hexadecimal."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()


def _new_token() -> str:
    return TOKEN_PREFIX + secrets.token_hex(32)


def _expiry_s(days: float) -> float:
    check_range("days", days, above=0, at_most=console_users.MAX_TOKEN_DAYS)
    return time.time() + days * console_users.DAY_S


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Change one user at a time, so that a renewal cannot bring back a user who is being removed."""
    with writing(path), open_descriptor(path.parent, os.O_RDONLY | os.O_DIRECTORY, lock=True):
        yield


def _store(home: Home, outcome: str, user: User) -> None:
    _record(home, outcome, user.name, read_only=user.read_only)
    write_atomic(_path(home, user.name), json.dumps(dataclasses.asdict(user)), mode=0o600)


def _existing_path(home: Home, name: str) -> Path:
    path = _path(home, name)
    with writing(path):
        if not path.exists():
            raise ConfigError(f"the console has no user {name[:80]!r}", hint="fl site console user list")
    return path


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


def _path(home: Home, name: str) -> Path:
    key = unicodedata.normalize("NFKC", name).casefold()
    return console_users.directory(home) / f"{sha256(key)[:32]}.json"
