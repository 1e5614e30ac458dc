"""Gives the console's tokens of releases up to 0.5.0, which never expired, a lifetime that counts from now.

Each user's file is replaced. Those releases do not accept the result, so going back cannot make a token endless again.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.status import console_users
from fl.errors import FLError, StorageError
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing
from fl.system.handles import open_descriptor


def upgrade(home: Home, say: Callable[[str], None]) -> None:
    """Add the expiry. This needs only the lock of the users' directory, so it also works while the site runs."""
    if not endless_users(home):
        return
    try:
        _add_expiry(home)
    except FLError as err:
        say(f"the console's tokens are not upgraded, so they cannot sign in: {err.message}; correct that, and restart")
        return
    say(f"the console's tokens now expire, in {console_users.TOKEN_DAYS:.0f} days; see fl site console user list")


def _add_expiry(home: Home) -> None:
    directory = console_users.directory(home)
    expires_s = time.time() + console_users.TOKEN_DAYS * console_users.DAY_S
    with writing(directory), open_descriptor(directory, os.O_RDONLY | os.O_DIRECTORY, lock=True):
        if os.geteuid() == 0 and directory.stat().st_uid != 0:  # the console could not read a file of root
            raise StorageError(f"{directory} belongs to another account")
        for path, fields in endless_users(home).items():
            write_atomic(path, json.dumps(fields | {"expires_s": expires_s}), mode=0o600)


def endless_users(home: Home) -> dict[Path, dict[str, Any]]:
    """Return the fields of each user whose token has no expiry, by file."""
    users = {}
    for path in console_users.directory(home).glob("*.json"):
        with contextlib.suppress(OSError, ValueError, TypeError):  # a damaged file authenticates nobody
            fields = dict(json.loads(path.read_bytes()))
            if "token_sha256" in fields and "expires_s" not in fields:
                users[path] = fields
    return users
