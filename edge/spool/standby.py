"""The files through which a site's processes agree on standby, in which only ``fl site run`` and the link are left.

===================== ================================================== ===========================================
file                  created by                                         removed by
===================== ================================================== ===========================================
``supernode.standby`` the link, which then keeps the node online itself  the link, when the node must be activated
``runner.standby``    the runner, between tasks, once the other exists   ``fl site run``, when the runner is needed
``inbox/expected``    the link, when the centre announces a run          the runner, which restarts its idle time
===================== ================================================== ===========================================

``fl site run`` keeps a process stopped while its file exists. A datagram only makes it look sooner.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from edge.home import Home
from edge.spool import datagrams

SUPERNODE, RUNNER = "supernode", "runner"
EXPECTED = "expected"
TICK_S = 5.0
"""The interval of the periodic checks of a site in standby."""


def marker(home: Home, process: str) -> Path:
    """Return the file that keeps a process stopped."""
    return home.path / f"{process}.standby"


def socket_path(home: Home) -> Path:
    """Return the socket on which ``fl site run`` receives notifications."""
    return home.path / "site.sock"


def notify(home: Home) -> None:
    """Make ``fl site run`` look at the files and the inbox now."""
    datagrams.send(socket_path(home), {})


def request(home: Home, process: str) -> bool:
    """Ask ``fl site run`` to stop a process. Return ``False`` if it cannot: it does not listen, or the disk is full."""
    if datagrams.has_receiver(socket_path(home)):
        with contextlib.suppress(OSError):
            marker(home, process).touch(0o600)
            notify(home)
            return True
    return False


def announce_run(home: Home) -> None:
    """Have the runner started, or kept for another ``standby_after_s``, because a run's first message will follow."""
    with contextlib.suppress(OSError):  # that message then starts the runner
        home.inbox.mkdir(mode=0o700, exist_ok=True)
        (home.inbox / EXPECTED).touch(0o600)
        notify(home)


def take_announcement(home: Home) -> bool:
    """Return whether a run was announced since the last call."""
    try:
        (home.inbox / EXPECTED).unlink()
    except OSError:
        return False
    return True


def is_runner_needed(home: Home) -> bool:
    """Return whether a run is announced, the inbox has a message, or the link has not entered standby."""
    if (home.inbox / EXPECTED).exists():
        return True
    return not marker(home, SUPERNODE).exists() or any(home.inbox.glob("*.message"))


def interval_s(home: Home, active_s: float) -> float:
    """Return the interval of a periodic check, which is longer in standby."""
    return max(active_s, TICK_S) if marker(home, RUNNER).exists() else active_s
