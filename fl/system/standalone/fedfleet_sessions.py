"""Ends the processes of a session, which outlasts the process groups that tools such as ninja give their children."""

from __future__ import annotations

import contextlib
import os
import signal


def kill_others() -> None:
    """Kill all other processes of this one's session."""
    killed = {os.getpid()}
    while others := _members() - killed:  # again, because one may have started another
        for pid in others:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        killed |= others


def _members() -> set[int]:
    members = set()
    for pid in map(int, filter(str.isdigit, _listing())):
        with contextlib.suppress(OSError):
            if pid and os.getsid(pid) == os.getsid(0):
                members.add(pid)
    return members


def _listing() -> list[str]:
    if os.path.isdir("/proc/self"):
        return os.listdir("/proc")
    import subprocess

    return subprocess.check_output(["/bin/ps", "-A", "-o", "pid="], text=True, start_new_session=True).split()
