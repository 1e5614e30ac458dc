"""Records the crashes and hangs of a site's processes in ``crashes.json``, for the link to report.

``fl site run`` writes the file, so that a crash of the link itself is reported after its restart.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import signal
import time

from edge.home import Home
from edge.spool import datagrams
from fl.errors import FLError
from fl.link.report import Crash
from fl.system.files import write_atomic
from fl.system.processes.hangs import Hang
from fl.system.processes.supervision import Group, describe_status

FILE = "crashes.json"
REPEATED_WITHIN_S = 600.0
"""A crash counts as a repetition if the same process has crashed within this time."""
NAMES = {"supernode": "SuperNode", "keeper": "Secret synchronisation"}
LOGS = {NAMES.get(name, name): f"{name}.log" for name in ("link", "runner", "notifier", *NAMES)}
"""The log of each process, by the name in its crashes."""


class CrashLog:
    """Watches a site's process group. It starts without the crashes of an earlier ``fl site run``."""

    def __init__(self, home: Home, group: Group) -> None:
        self._home, self._group = home, group
        self._crashes: dict[str, Crash] = {}
        self._exits: dict[str, int] = {}
        """For each process, the number of the last start whose exit has been handled."""
        (home.path / FILE).unlink(missing_ok=True)

    def poll(self) -> None:
        """Record the exits that the group's last poll has found, and notify the link."""
        for child in self._group.children.values():
            if child.again_at is None or self._exits.get(child.name) == child.lives:
                continue
            self._exits[child.name], status = child.lives, child.process.returncode
            if 128 < status <= 128 + signal.SIGSYS:  # the fork server's proxy reports a signal like a shell
                status = 128 - status
            # The SuperNode exits by itself when the centre has given its node a new ID.
            if status < 0 or not (child.expected or (child.name == "supernode" and len(child.deaths) == 1)):
                self._record(child.name, describe_status(status))

    def add_hang(self, hang: Hang) -> None:
        """Record a hang in place of the exit that follows it."""
        if child := self._group.children.get(hang.process):
            self._exits[child.name] = child.lives
        self._record(hang.process, hang.reason, is_hang=True)

    def _record(self, name: str, reason: str, *, is_hang: bool = False) -> None:
        add(self._crashes, NAMES.get(name, name), reason, is_hang=is_hang)
        text = json.dumps([dataclasses.asdict(crash) for crash in self._crashes.values()])
        with contextlib.suppress(FLError):  # a full disk must not stop the supervision
            write_atomic(self._home.path / FILE, text, mode=0o600, sync=False)
        datagrams.send(self._home.link_socket, {"crashes": True})


def add(crashes: dict[str, Crash], process: str, reason: str, *, is_hang: bool = False) -> None:
    """Add a crash that has just happened to the latest crashes by process."""
    key = f"hung {process}" if is_hang else process  # a later exit must not end the hang's alert
    before = crashes.get(key)
    now_s = time.time()
    is_repeated = before is not None and now_s - before.at_s < REPEATED_WITHIN_S
    count, since_s = (before.count + 1, before.since_s) if before and is_repeated else (1, now_s)
    crashes[key] = Crash(process=process, reason=reason, at_s=now_s, count=count, since_s=since_s, is_hang=is_hang)


def read(home: Home) -> list[Crash]:
    """Return the latest crash of each process, with times on the site's clock."""
    try:
        return [Crash(**entry) for entry in json.loads((home.path / FILE).read_text(encoding="utf-8"))]
    except (OSError, ValueError, TypeError):
        return []
