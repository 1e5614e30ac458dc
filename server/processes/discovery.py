"""Let commands find the federation on this computer, through the ``federation.json`` in its state directory."""

from __future__ import annotations

import json
import os
import shlex
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.errors import BusyError, JournalError, UnreachableError
from fl.system.files import Lock, write_atomic
from fl.system.machine import portable
from server.home import FEDERATION as FEDERATION

if TYPE_CHECKING:
    from fl.flower.wire.control import Control
    from server.home import Home


DEFAULT_HOME = Path(".fedfleet")
HOME_VARIABLE = "FEDFLEET_HOME"
# A site gives its own processes 5 s to shut down.
GRACE_S = 8.0
TICK_S = 0.1
_PATH_KEYS = ("home", "ca", "secagg")
"""The paths in ``federation.json``, which are stored relative to its directory."""


def write_facts(
    home: Path, address: str, centre: Home, *, task: str | None = None, sites: Mapping[str, int] | None = None
) -> dict[str, object]:
    """Write ``federation.json``, which other commands read to reach the centre that this process runs.

    Args:
        home: The directory in which commands look for the file.
        address: Address of SuperLink.
        centre: The centre's state directory.
        task: The task whose data the sites have, if known.
        sites: Node IDs by site name, if this process also runs the sites.

    Returns:
        The content of the file, with absolute paths.
    """
    facts: dict[str, object] = {
        "version": 1,
        "pid": os.getpid(),
        "began": portable.start_time(os.getpid()),
        "home": str(home.resolve()),
        "address": address,
        "ca": str(centre.superlink.resolve() / "keys" / "ca.crt"),
        "secagg": str(centre.secagg.resolve()),
        "task": task,
        "sites": [{"name": name, "node_id": node_id} for name, node_id in (sites or {}).items()],
    }
    relative = {key: os.path.relpath(str(facts[key]), home.resolve()) for key in _PATH_KEYS}
    write_atomic(home / FEDERATION, json.dumps(facts | relative, indent=2), mode=0o600)
    return facts


def choose_home(option: Path | None) -> Path:
    """Choose the federation's state directory: the option, else ``FEDFLEET_HOME``, else ``./.fedfleet``."""
    return option or Path(os.environ.get(HOME_VARIABLE) or DEFAULT_HOME)


def read(home: Path) -> Mapping[str, Any]:
    """Read ``federation.json``.

    Raises:
        UnreachableError: If no federation is running in this state directory.
        JournalError: If the file is of a newer version.
    """
    not_running = UnreachableError(f"no federation is running in {home}", hint=f"fl up --home {shlex.quote(str(home))}")
    try:
        facts = json.loads((home / FEDERATION).read_text(encoding="utf-8"))
    except FileNotFoundError as err:
        raise not_running from err
    if facts["version"] != 1:
        raise JournalError(f"{home / FEDERATION} has version {facts['version']}, but this fl supports only version 1")
    if not _is_alive(facts["pid"]) or facts.get("began") not in (None, portable.start_time(facts["pid"])):
        raise not_running
    return {**facts, **{key: os.path.normpath(home.resolve() / facts[key]) for key in _PATH_KEYS if key in facts}}


def connect(home: Path) -> Control:
    """Return a Control API client for the running federation's SuperLink.

    Raises:
        UnreachableError: If no federation is running in this state directory.
    """
    facts = read(home)
    from fl.flower.wire.control import Control  # slow to import, and not needed if no federation is running

    return Control(facts["address"], Path(facts["ca"]))


def acquire_lock(path: Path, *, hint: str) -> Lock:
    """Acquire a state directory's lock, waiting for the processes of a crashed instance to be cleaned up.

    Raises:
        BusyError: If a running process holds the lock.
    """
    lock = Lock(path, hint=hint)
    deadline = time.monotonic() + 2 * GRACE_S
    while True:
        try:
            lock.acquire()
        except BusyError:
            # After fl is killed, its watchdog holds the lock until the last child process has exited.
            if _is_alive(_holder(path)) or time.monotonic() > deadline:
                raise
            time.sleep(TICK_S)
        else:
            return lock


def is_locked(home: Path) -> bool:
    """Return whether another live process has a state directory's lock. Trying the lock could make it fail to start."""
    return (pid := _holder(home / "lock")) != os.getpid() and _is_alive(pid)


def _holder(path: Path) -> int:
    try:
        return int(path.read_text())
    except (OSError, ValueError):
        return os.getpid()  # the lock is being acquired or released right now


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
