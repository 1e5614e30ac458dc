"""IPC between the runner, its zygotes and task processes: JSON messages, optionally with file descriptors."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Mapping, Sequence
from typing import Any

MAX_MESSAGE_BYTES = 512 * 1024


class Channel:
    """One end of a socket pair."""

    def __init__(self, end: socket.socket) -> None:
        self._socket = end

    @classmethod
    def pair(cls) -> tuple[Channel, Channel]:
        """Return two connected ends. Each message is delivered atomically."""
        sockets = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for end in sockets:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MAX_MESSAGE_BYTES)
        return cls(sockets[0]), cls(sockets[1])

    @classmethod
    def of(cls, fd: int) -> Channel:
        """Wrap a file descriptor received from another process."""
        return cls(socket.socket(fileno=fd))

    def fileno(self) -> int:
        """Return the file descriptor, for polling or for passing to another process."""
        return self._socket.fileno()

    def send(self, message: Mapping[str, Any], files: Sequence[Channel] = ()) -> None:
        """Send a message, optionally with other channel ends, which also stay open in this process.

        Raises:
            OSError: If the other end is closed.
        """
        socket.send_fds(self._socket, [json.dumps(message).encode()], [file.fileno() for file in files])

    def receive(self) -> tuple[dict[str, Any], list[int]] | None:
        """Wait for a message and its file descriptors; return ``None`` if the other end is closed."""
        try:
            data, files, _, _ = socket.recv_fds(self._socket, MAX_MESSAGE_BYTES, 4)
        except ConnectionResetError:
            return None
        if not data:
            for file in files:
                os.close(file)
            return None
        return json.loads(data), files

    def close(self) -> None:
        """Close this end."""
        self._socket.close()
