"""The runner's end of the link's notifications, and the wait for a file that the link downloads."""

from __future__ import annotations

import contextlib
import os
import select
import time
from collections.abc import Callable
from pathlib import Path

from edge.home import Home
from edge.runner.heartbeat import Heartbeat, show_liveness
from edge.spool import datagrams
from fl.causes import CausedError, Reason
from fl.system.files.file_errors import writing

DOWNLOAD_REQUEST_INTERVAL_S = 2.0
"""Interval at which the download request for a file is repeated to the link."""
DOWNLOAD_POLL_S = 0.25


class DownloadError(CausedError):
    """The link cannot download a file of a message. The text may leave the site."""


class Notifications:
    """Receives the link's datagrams, and remembers what the latest ones reported.

    Args:
        home: The state directory.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self._socket = datagrams.NotificationSocket(home.runner_socket)
        self.heartbeat = Heartbeat(home)
        """The notifications in the other direction, which ``InboxSource.beat`` sends."""
        self.continuing_runs: dict[int, bool] = {}
        """The centre's answers to whether the quiet runs continue, until the runner has read them."""
        self.ended_runs: set[int] = set()
        """Those of them that will not resume by themselves."""
        self._missing = "", Reason("")
        """The digest of a file that the link failed to download, and the reason."""

    def wait(self, timeout_s: float, other: int | None = None) -> None:
        """Wait until a notification arrives or another file descriptor is readable, and read all notifications."""
        show_liveness()
        select.select([self._socket.fileno(), *([] if other is None else [other])], [], [], max(0.0, timeout_s))
        for notification in self._socket.receive():
            if "quiet_run" in notification:
                self.continuing_runs[notification["quiet_run"]] = bool(notification.get("continues"))
                if notification.get("has_ended"):
                    self.ended_runs.add(notification["quiet_run"])
            if "missing" in notification:
                self._missing = (
                    str(notification["missing"]),
                    Reason.from_site(str(notification.get("reason")), notification),
                )

    def await_file(self, message_id: str, digest: str, target: Path, check: Callable[[], None]) -> None:
        """Wait until the link has downloaded a message's file, and hard-link it, so that eviction cannot remove it.

        Args:
            message_id: The message that names the file.
            digest: The file's digest.
            target: The path of the hard link.
            check: Called periodically; an exception from it ends the wait.

        Raises:
            DownloadError: If the download has failed.
            StorageError: If the hard link cannot be created.
        """
        self._missing, ask_at = ("", Reason("")), 0.0
        while True:
            with writing(target), contextlib.suppress(FileNotFoundError):
                os.link(self._home.files / digest, target)
                return
            if time.monotonic() > ask_at:  # the link is already downloading, unless it was restarted
                datagrams.send(self._home.link_socket, {"wanted": digest, "message": message_id})
                ask_at = time.monotonic() + DOWNLOAD_REQUEST_INTERVAL_S
            self.wait(DOWNLOAD_POLL_S)
            check()
            if self._missing[0] == digest:
                raise DownloadError(self._missing[1].text, self._missing[1].cause)
