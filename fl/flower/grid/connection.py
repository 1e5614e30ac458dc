"""The ServerApp's connection to the gateway's Unix socket, which background threads keep open.

One thread connects, reconnects and reads. Another writes, so that neither the app nor the reader ever blocks on a
gateway that is busy. Frames that a lost connection has not delivered are dropped: the owner submits its unanswered
messages again when ``on_connect`` is called.
"""

from __future__ import annotations

import contextlib
import json
import logging
import queue
import socket
import struct
import threading
from collections.abc import Callable
from pathlib import Path

from fl.link import link_pb2 as link
from fl.system.machine.portable import socket_name

log = logging.getLogger(__name__)

RECONNECT_S = 0.25
CONNECT_TIMEOUT_S = 2.0
_LENGTH = struct.Struct(">I")


class Connection:
    """A connection that is reopened until it is closed.

    Args:
        path: The gateway's socket.
        run_id: The ServerApp's run.
        lock: Held from the opening of a connection until ``on_connect`` returns, so that no message overtakes another.
        on_connect: Called in the reader thread after each connection is established.
        on_frame: Called in the reader thread with each frame.
    """

    def __init__(
        self,
        path: Path,
        run_id: int,
        lock: threading.Condition,
        on_connect: Callable[[], None],
        on_frame: Callable[[link.GatewayFrame], None],
    ) -> None:
        self._path, self._run_id, self._on_connect, self._on_frame = path, run_id, on_connect, on_frame
        self._lock = lock
        self._outgoing: queue.SimpleQueue[bytes | None] | None = None
        self._closed = threading.Event()
        self._reader = threading.Thread(target=self._run, name="gateway-reader", daemon=True)

    @property
    def is_open(self) -> bool:
        """Whether the gateway is connected."""
        return self._outgoing is not None

    def start(self) -> None:
        """Start connecting."""
        self._reader.start()

    def send(self, frame: link.GridFrame) -> None:
        """Queue a frame, or drop it if the gateway is not connected."""
        if (outgoing := self._outgoing) is not None:
            data = frame.SerializeToString()
            outgoing.put(_LENGTH.pack(len(data)) + data)

    def close(self) -> None:
        """Send the queued frames and disconnect."""
        self._closed.set()
        if (outgoing := self._outgoing) is not None:
            outgoing.put(None)
        self._reader.join(CONNECT_TIMEOUT_S)

    def _run(self) -> None:
        while not self._closed.is_set():
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
                connection.settimeout(CONNECT_TIMEOUT_S)
                with socket_name(self._path) as name:
                    connection.connect(name)
                connection.sendall(json.dumps({"direct": self._run_id}).encode() + b"\n")
                connection.settimeout(None)
                self._serve(connection)
            self._closed.wait(RECONNECT_S)

    def _serve(self, connection: socket.socket) -> None:
        outgoing = queue.SimpleQueue[bytes | None]()
        writer = threading.Thread(target=_write, args=(connection, outgoing), name="gateway-writer", daemon=True)
        writer.start()
        try:
            with self._lock:
                self._outgoing = outgoing
                if self._closed.is_set():
                    return
                self._on_connect()
            with connection.makefile("rb") as stream:
                while len(prefix := stream.read(_LENGTH.size)) == _LENGTH.size:
                    (size_bytes,) = _LENGTH.unpack(prefix)
                    if len(data := stream.read(size_bytes)) < size_bytes:
                        break
                    self._on_frame(link.GatewayFrame.FromString(data))
        except OSError:
            pass
        except Exception:  # without this thread, the app would wait until its messages expire
            log.exception("cannot process a frame from the gateway")
        finally:
            self._outgoing = None
            outgoing.put(None)
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            writer.join()
        if not self._closed.is_set():
            log.info("the connection to the gateway was lost; reconnecting")


def _write(connection: socket.socket, outgoing: queue.SimpleQueue[bytes | None]) -> None:
    with contextlib.suppress(OSError):
        while (data := outgoing.get()) is not None:
            connection.sendall(data)
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)  # ends the reader
