"""Stops and starts the SuperNode and the runner as ``edge.spool.standby`` describes, for ``fl site run``."""

from __future__ import annotations

import contextlib
import os
import select
import time
from collections.abc import Callable

from edge.home import Home
from edge.spool import datagrams, standby
from fl.errors import FLError
from fl.system.handles import Closing
from fl.system.processes.supervision import Group

NAMES = {standby.SUPERNODE: "the SuperNode", standby.RUNNER: "the runner"}
HOUSEKEEPING_EVERY_S = 6 * 3600.0
"""How often the runner is started without torch, because it deletes the state of expired runs."""
TICK_S = 1.0


class Standby(Closing):
    """Applies the standby files to a site's process group. Create it before the processes start.

    Args:
        home: The state directory.
        group: The site's processes.
        say: Called when a process is stopped or started.
    """

    def __init__(self, home: Home, group: Group, say: Callable[[str], None]) -> None:
        self._home, self._group, self._say = home, group, say
        self._markers = {name: standby.marker(home, name) for name in NAMES}
        self._problem = ""
        for marker in self._markers.values():
            marker.unlink(missing_ok=True)
        self._socket = datagrams.NotificationSocket(standby.socket_path(home))

    def wait(self, active_s: float) -> None:
        """Sleep until a notification arrives or the next check is due, and then stop and start processes."""
        runner = self._group.children[standby.RUNNER]
        if select.select([self._socket.fileno()], [], [], TICK_S if runner.is_suspended else active_s)[0]:
            self._socket.receive()
        if runner.is_suspended:
            is_due = time.monotonic() - runner.started_at > HOUSEKEEPING_EVERY_S
            if (is_due or standby.is_runner_needed(self._home)) and self._has_valid_settings():
                self._markers[standby.RUNNER].unlink(missing_ok=True)
        for name, marker in self._markers.items():
            is_wanted, child = not os.path.exists(marker), self._group.children[name]
            if is_wanted and child.is_suspended:
                self._group.resume(name)
                self._say(f"starting {NAMES[name]}")
            elif not is_wanted and not child.is_suspended:
                self._group.suspend(name)
                self._say(f"standby: {NAMES[name]} is stopped until it is needed")

    def _has_valid_settings(self) -> bool:
        """A new runner reads ``site.toml``. If it could not, it would crash until the whole site stopped."""
        try:
            self._home.site()
        except FLError as err:
            if self._problem != err.message:
                self._say(f"cannot start the runner until site.toml is corrected: {err.message_with_hint}")
            self._problem = err.message
            return False
        self._problem = ""
        return True

    def close(self) -> None:
        """Close the socket."""
        with contextlib.suppress(OSError):
            self._socket.close()
