"""Notifications between a site's link and runner: JSON objects sent as datagrams over Unix sockets.

Most notifications are only wake-up hints, and a process that misses one polls shortly afterwards. Sending therefore
never blocks, and a missing receiver is not an error.
"""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.errors import StorageError
from fl.system.machine.portable import socket_name

MAX_DATAGRAM_BYTES = 4096


class NotificationSocket:
    """A Unix socket that receives notifications.

    Args:
        path: The socket's path, writable by its owner only. A stale socket is replaced.

    Raises:
        StorageError: If the socket cannot be created.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            path.unlink(missing_ok=True)
            with socket_name(path) as name:
                self._socket.bind(name)
            path.chmod(0o600)
        except OSError as err:
            self._socket.close()
            raise StorageError(f"cannot create the socket {path}: {err.strerror}") from err

    def fileno(self) -> int:
        """Return the socket's file descriptor, for polling."""
        return self._socket.fileno()

    def receive(self) -> list[dict[str, Any]]:
        """Return all pending notifications, skipping any that are not JSON objects."""
        notifications = []
        with contextlib.suppress(BlockingIOError):
            while True:
                datagram = self._socket.recv(MAX_DATAGRAM_BYTES)
                with contextlib.suppress(ValueError):
                    notification = json.loads(datagram)
                    if isinstance(notification, dict):
                        notifications.append(notification)
        return notifications

    def close(self) -> None:
        """Close and remove the socket."""
        self._socket.close()
        self.path.unlink(missing_ok=True)


def send(path: Path, note: Mapping[str, object]) -> bool:
    """Send a notification without blocking, and return whether a receiver accepted it."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
        try:
            with socket_name(path) as name:
                sender.sendto(json.dumps(note).encode(), name)
        except OSError:
            return False
    return True


def has_receiver(path: Path) -> bool:
    """Return whether a process has the socket open, even if it is too busy to read it."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        try:
            with socket_name(path) as name:
                sender.connect(name)
        except OSError:
            return False
    return True
