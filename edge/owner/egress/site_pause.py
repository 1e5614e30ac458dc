"""The owner's pause of the whole site: the file ``paused`` in the state directory, and its entries in the log.

Only the file's existence and time count. It is empty, so that a site can be paused when its disk is full.
Resuming renames it, so that a pause also ends the work of a process that did not look while it lasted.
"""

from __future__ import annotations

import os
import time

from edge.home import Home
from edge.owner.egress import withheld
from edge.owner.egress.entries import describe_owner, printable_text
from edge.owner.egress.log import open_log
from fl.causes import Cause
from fl.errors import NotNowError, StorageError
from fl.protocol.approval import probe_interval_s
from fl.system.files import sync_directory
from fl.system.files.file_errors import writing

FILE = "paused"
LAST_FILE = "last-pause"
REASON = "the owner has paused this site"
CODE = "site_paused"


def since_s(home: Home) -> float | None:
    """Return the Unix time at which the pause began, or ``None`` if the site is not paused."""
    try:
        return (home.path / FILE).stat().st_mtime
    except FileNotFoundError:
        return None


def notice(home: Home) -> str:
    """``describe`` the pause; empty without one."""
    began_s = since_s(home)
    return "" if began_s is None else describe(began_s)


def describe(began_s: float) -> str:
    """Return the sentence with which every page, command and report states a pause."""
    minute = time.strftime("%Y-%m-%d %H:%M", time.gmtime(began_s))
    return f"This site is paused: it has answered no study since {minute} UTC."


def last_ns(home: Home) -> int:
    """Identify the latest pause that has ended; 0 without one."""
    try:
        return (home.path / LAST_FILE).stat().st_mtime_ns
    except FileNotFoundError:
        return 0


def check_since(home: Home, known_ns: int) -> None:
    """As ``check``, but also if a pause has ended since ``last_ns`` returned this value."""
    check(home)
    if last_ns(home) != known_ns:
        raise NotNowError("the owner paused this site after the task began", until_s=time.time() + 1, code=CODE)


def check(home: Home) -> None:
    """Raise ``NotNowError`` while the site is paused. The centre then waits, as it does for a training window."""
    began_s = since_s(home)
    if began_s is not None:
        now_s = time.time()
        raise NotNowError(REASON, until_s=now_s + probe_interval_s(now_s - began_s), code=CODE, cause=Cause.OWNER)


def pause(home: Home, reason: str = "", *, by: str = "") -> bool:
    """Pause the site, and return whether it was not paused yet. The reason stays at the site.

    Raises:
        StorageError: If the pause cannot be stored or logged. One that is only not logged is in force.
    """
    if since_s(home) is not None:
        return False
    with writing(home.path / FILE):
        (home.path / FILE).touch(mode=0o600)
        now_ns = time.time_ns()  # the kernel's timestamps are too coarse to tell two pauses apart
        os.utime(home.path / FILE, ns=(now_ns, now_ns))
        sync_directory(home.path)
    try:
        _log(home, "paused", reason, by)
        withheld.note_open_sums(home, REASON)
    except StorageError as err:
        raise StorageError(f"the site is paused, but that was not logged: {err.message}", hint=err.hint) from err
    return True


def resume(home: Home, reason: str = "", *, by: str = "") -> bool:
    """End the pause, and return whether there was one. After a ``StorageError``, the site stays paused."""
    if since_s(home) is None:
        return False
    _log(home, "resumed", reason, by)
    with writing(home.path / FILE):
        (home.path / FILE).replace(home.path / LAST_FILE)
    return True


def _log(home: Home, outcome: str, reason: str, by: str) -> None:
    entry = {"outcome": outcome, **describe_owner(reason)}
    if by:
        entry["user"] = printable_text(by)
    with open_log(home.egress) as log:
        log.append("pause", entry, refusals={})
