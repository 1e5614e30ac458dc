"""Stops SuperLink, its executor and the fork server while the centre has no run, and starts them on demand.

Meanwhile the supervisor listens on SuperLink's port. The first connection starts SuperLink, which inherits the socket
as with inetd, so a caller notices only a delay. The file ``Home.standby`` tells the gateway to skip its routine calls,
such as the nodes' heartbeats, and the nodes' leases are extended by the time for which SuperLink was stopped.
"""

from __future__ import annotations

import contextlib
import select
import socket
import time
from collections.abc import Callable

from fl.errors import StorageError
from fl.flower.wire import database
from fl.system.handles import Closing
from fl.system.processes.supervision import Group
from server.home import Home
from server.processes import superlink

CHECK_INTERVAL_S = 5.0
TICK_S = 1.0
BACKLOG = 2048


class Standby(Closing):
    """Suspends and resumes Flower's processes.

    Args:
        group: The centre's processes, after they have started.
        home: The centre's state directory.
        after_s: The time without a run after which they are stopped; 0 never stops them.
        say: Called when they are stopped or started.
    """

    def __init__(self, group: Group, home: Home, after_s: float, say: Callable[[str], None]) -> None:
        self._group, self._home, self._say = group, home, say
        # Only fedfleet's launcher of SuperLink can inherit the socket.
        has_launcher = superlink.is_patched(group.children[superlink.SUPERLINK].env)
        self._after_s = after_s if has_launcher else 0.0
        self._names = [name for name in (superlink.EXECUTOR, superlink.FORKS) if name in group.children]
        self._listening: socket.socket | None = None
        self._busy_at = self._checked_at = self._stopped_at = time.monotonic()
        self._num_tasks, self._is_up = 0, True
        address, self._ca = home.reach()
        self._port = int(address.rpartition(":")[2])

    def wait(self, active_s: float) -> None:
        """Sleep until the next check is due or SuperLink is called, and stop or start the processes.

        Raises:
            ProcessError: If one cannot be started.
        """
        if self._listening is None:
            time.sleep(active_s)
            if self._after_s and self._is_due():
                self._stop()
        elif select.select([self._listening], [], [], TICK_S)[0]:
            self._start()

    def close(self) -> None:
        """Release SuperLink's port."""
        if self._listening is not None:
            self._listening.close()
            self._listening = None

    def _is_due(self) -> bool:
        now = time.monotonic()
        if now - self._checked_at < min(CHECK_INTERVAL_S, self._after_s):
            return False
        self._checked_at = now
        try:
            num_tasks, unfinished = database.tasks(self._home.superlink_database)
        except StorageError:
            return False
        if unfinished or num_tasks != self._num_tasks or not self._is_up:  # its caller may still be waiting
            self._is_up = self._is_up or superlink.is_healthy(self._port, self._ca)
            self._busy_at, self._num_tasks = time.monotonic(), num_tasks
        return now - self._busy_at >= self._after_s

    def _stop(self) -> None:
        self._busy_at = self._stopped_at = time.monotonic()
        try:
            self._home.standby.touch(0o600)
        except OSError:  # the disk is full
            return
        for name in (*self._names, superlink.SUPERLINK):
            self._group.suspend(name)
        with contextlib.suppress(OSError, StorageError):
            if not database.tasks(self._home.superlink_database)[1]:  # otherwise a run has just been submitted
                self._listening = socket.create_server((superlink.HOST, self._port), backlog=BACKLOG)
                self._say("standby: SuperLink is stopped until it is needed")
                return
        self._start()

    def _start(self) -> None:
        self._busy_at, self._is_up = time.monotonic(), False
        with contextlib.suppress(StorageError):  # the nodes are then offline until their next heartbeats
            database.extend_node_leases(self._home.superlink_database, self._busy_at - self._stopped_at)
        self._home.standby.unlink(missing_ok=True)
        self._say("starting SuperLink")
        if self._listening is None:
            self._group.resume(superlink.SUPERLINK)
        else:
            self._group.resume(superlink.SUPERLINK, stdin=self._listening.fileno())
            self.close()
        for name in self._names:
            self._group.resume(name)
