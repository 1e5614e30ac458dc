"""Decides when the runner asks to be stopped, with its zygotes and torch; see ``edge.spool.standby``."""

from __future__ import annotations

import math
import signal
import time

from edge.home import Home
from edge.runner.config import MESSAGE_LIFE_S
from edge.site_file import SiteFile
from edge.spool import standby
from edge.spool.inbox import Inbox
from fl.config import read_toml


class Idleness:
    """Measures how long the site has had neither a task nor an active or announced run.

    Args:
        home: The state directory.
        site: The site's configuration.
    """

    def __init__(self, home: Home, site: SiteFile) -> None:
        self._home, self._inbox = home, Inbox(home)
        # With task pods, the runner has no torch, and watches the cluster.
        stays = site.pods is not None or "preload_at" in read_toml(home.site_file)
        self._after_s = 0.0 if stays else site.standby_after_s
        self.is_housekeeping = bool(self._after_s) and not standby.is_runner_needed(home)
        """Whether this runner was started only to delete expired files."""
        self._busy_at = -math.inf if self.is_housekeeping else time.monotonic()

    def note_task(self) -> None:
        """Start the idle time again."""
        self._busy_at = time.monotonic()

    def stop_if_due(self) -> None:
        """Ask to be stopped if the runner has been idle for long enough, and then wait for that. Call between tasks."""
        if not self._after_s:
            return
        if standby.take_announcement(self._home):
            self.note_task()
        if self._inbox.has_active_run(MESSAGE_LIFE_S):  # the limit is for a site that has missed the run's end
            self.note_task()
        is_due = time.monotonic() - self._busy_at >= self._after_s and not standby.is_runner_needed(self._home)
        if is_due and standby.request(self._home, standby.RUNNER):
            while True:
                signal.pause()
