"""A watchdog that terminates a process group when its owner exits. Standard library only, to start fast.

``fl.system.processes.supervision.Group`` starts it as ``python -I -S watchdog.py GRACE_S``. It leads the process group
that all children join, and reads NUL-terminated paths from standard input. End of file means that the owner has exited,
for any reason. The watchdog then removes the paths, sends SIGTERM to the group, and sends SIGKILL after the grace
period.

Processes are found through ``/proc``, or else with ``ps``. One that leaves the group (``setsid``) is not found.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time

TICK_S = 0.05


def members(group: int) -> list[int]:
    """Return the PIDs of the running processes of a group, except this one."""
    try:
        names = os.listdir("/proc")
    except FileNotFoundError:
        return _members_from_ps(group)
    found = []
    for name in names:
        if not name.isdigit() or int(name) == os.getpid():
            continue
        try:
            if os.getpgid(int(name)) != group:  # much cheaper than reading the file
                continue
            with open(f"/proc/{name}/stat", "rb") as file:
                # pid (name) state parent group ...: the name may contain anything, including brackets.
                state, _, process_group = file.read().rpartition(b") ")[2].split()[:3]
        except OSError:
            continue  # it has exited meanwhile
        if int(process_group) == group and state not in b"ZX":
            found.append(int(name))
    return found


def _members_from_ps(group: int) -> list[int]:
    import subprocess

    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "pgid=", "-o", "stat="]
    # In a session of its own, because ps would otherwise list itself as a member.
    listed = subprocess.run(command, capture_output=True, text=True, check=True, start_new_session=True).stdout
    rows = (line.split() for line in listed.splitlines())
    return [int(pid) for pid, pgid, state in rows if int(pgid) == group and state[0] != "Z" and int(pid) != os.getpid()]


def end(group: int, grace_s: float) -> None:
    """Send SIGTERM to the group, then SIGKILL after the grace period; return when all have exited."""
    _signal(members(group), signal.SIGTERM)
    deadline = time.monotonic() + grace_s
    while (remaining := members(group)) and time.monotonic() < deadline:
        time.sleep(TICK_S)
    while remaining:
        _signal(remaining, signal.SIGKILL)
        time.sleep(TICK_S)
        remaining = members(group)


def erase(path: str) -> None:
    """Remove a file or a directory tree, if it exists."""
    if os.path.isdir(path) and not os.path.islink(path):
        shutil.rmtree(path, ignore_errors=True)
    else:
        try:
            os.unlink(path)
        except OSError:
            return


def _signal(processes: list[int], number: signal.Signals) -> None:
    for process in processes:
        try:
            os.kill(process, number)
        except ProcessLookupError:
            continue


def main() -> None:
    """Wait for the owner to exit, then clean up."""
    # Signals sent to the whole group must not stop the cleanup.
    for ignored in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    grace_s = float(sys.argv[1])
    data = b""
    while received := os.read(0, 65536):
        data += received
    # Remove the paths immediately, because they may hold keys, and again afterwards, because a process may have
    # written there while shutting down.
    paths = [os.fsdecode(path) for path in data.split(b"\0")[:-1]]
    for path in paths:
        erase(path)
    end(os.getpgrp(), grace_s)
    for path in paths:
        erase(path)


if __name__ == "__main__":
    main()
