"""The ServerApp's client for the gateway's Unix socket.

It queries training windows, approvals, file support and routes. ``notify_pending`` and ``wait`` serve programs that
were written for earlier releases; ``DirectGrid`` does the same on its own connection (``fl.flower.direct.connection``).
"""

from __future__ import annotations

import dataclasses
import json
import logging
import os
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.protocol.hours import Spans
from fl.system.portable import socket_name

log = logging.getLogger(__name__)

SOCKET_ENV_VAR = "FEDFLEET_GATEWAY_SOCKET"
"""Environment variable with the socket's path; SuperLink's executor passes it to ServerApps."""

RECONNECT_S = 2.0
SEND_TIMEOUT_S = 2.0
CHUNK_BYTES = 65536
NODES_PER_MESSAGE = 10_000


@dataclasses.dataclass(frozen=True, slots=True)
class FileSupport:
    """The gateway's answer about files and routes. Only the nodes that have connected to it are listed."""

    directory: Path
    """The parent of the runs' directories."""
    nodes: Mapping[int, bool]
    """Whether each node supports files."""
    direct: Mapping[int, bool] | None
    """Whether each node uses the direct route; ``None`` if the gateway has no direct route."""
    max_file_bytes: int | None
    blake3: Mapping[int, bool] = dataclasses.field(default_factory=dict, kw_only=True)
    """Whether each node's link can verify a file by its BLAKE3."""


class GatewayClient:
    """A best-effort connection to the gateway. No method raises or blocks for long.

    Args:
        path: The gateway's socket; ``None`` if there is no gateway.
        run_id: The run whose replies are of interest.
    """

    def __init__(self, path: Path | None, run_id: int = 0) -> None:
        self.path, self._run_id = path, run_id
        self._socket: socket.socket | None = None
        self._again_at = float("-inf")
        self._receive_buffer = b""
        self.complete_replies: set[str] = set()
        """Messages whose replies the gateway has reported as complete; the consumer removes entries."""
        self.max_file_bytes: int | None = None
        """The gateway's maximum file size, from the last call of ``files``."""

    @classmethod
    def from_environment(cls, run_id: int = 0) -> GatewayClient:
        """Return a client for the socket in ``FEDFLEET_GATEWAY_SOCKET``, which may be unset."""
        path = os.environ.get(SOCKET_ENV_VAR)
        return cls(Path(path) if path else None, run_id)

    @property
    def has_gateway(self) -> bool:
        """Whether a gateway is configured, even if it is unreachable."""
        return self.path is not None

    @property
    def is_open(self) -> bool:
        """Whether the gateway was reachable at the last call."""
        return self._socket is not None

    def notify_pending(self, node_ids: Iterable[int]) -> None:
        """Notify the gateway that these nodes have pending messages."""
        nodes = list(node_ids)
        for start in range(0, len(nodes), NODES_PER_MESSAGE):
            self._send({"mail": nodes[start : start + NODES_PER_MESSAGE]})

    def announce_run(self, sites: Sequence[str]) -> None:
        """Have the gateway wake these sites from standby, because a run is starting."""
        for start in range(0, len(sites), NODES_PER_MESSAGE):
            self._send({"expected": sites[start : start + NODES_PER_MESSAGE]})

    def wait(self, timeout_s: float) -> bool:
        """Wait for a notification that a reply is complete; return ``False`` on timeout."""
        connection = self._connection()
        if connection is None:
            time.sleep(timeout_s)
            return False
        try:
            connection.settimeout(max(timeout_s, 0.001))
            if data := connection.recv(CHUNK_BYTES):
                *lines, self._receive_buffer = (self._receive_buffer + data).split(b"\n")
                self.complete_replies.update(json.loads(line)["landed"] for line in lines)
                return True
        except TimeoutError:
            return False
        except (OSError, ValueError, LookupError):
            pass
        self._disconnect()
        return False

    def hours(self) -> Mapping[str, Spans]:
        """Return the training windows of the sites that reported any; empty without a gateway."""
        found = self._query("hours")
        return {site: tuple((begins_s, ends_s) for begins_s, ends_s in spans) for site, spans in found.items()}

    def with_approvals(self) -> list[str]:
        """Return the sites that reported having study approval enabled; empty without a gateway."""
        return sorted(self._query("approvals"))

    def checks_requirements(self) -> Mapping[str, bool]:
        """Return, for each site that has sent its status, whether it can check an app's requirements."""
        return self._query("requirements")

    def runs_projects(self) -> Mapping[str, int]:
        """Return, for each site that has sent its status, the newest format of projects that it runs, or false."""
        return self._query("projects")

    def files(self) -> tuple[Path | None, Mapping[int, bool]]:
        """Return the gateway's file directory and, for each node that has connected, whether it supports files."""
        if (support := self.file_support()) is None:
            return None, {}
        self.max_file_bytes = support.max_file_bytes
        return support.directory, support.nodes

    def file_support(self) -> FileSupport | None:
        """Return the gateway's file directory and the nodes' capabilities; ``None`` if it is unreachable."""
        found = self._query("files")
        if not found:
            return None
        nodes = {int(node): supports_files for node, supports_files in found["nodes"].items()}
        direct = {int(node): is_direct for node, is_direct in found["direct"].items()} if "direct" in found else None
        blake3 = {int(node): is_supported for node, is_supported in found.get("blake3", {}).items()}
        return FileSupport(Path(found["directory"]), nodes, direct, found.get("most_bytes"), blake3=blake3)

    def _query(self, topic: str) -> dict[str, Any]:
        if self.path is None:
            return {}
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as query_socket, socket_name(self.path) as name:
                query_socket.settimeout(SEND_TIMEOUT_S)
                query_socket.connect(name)
                query_socket.sendall(json.dumps({topic: True}).encode() + b"\n")
                return dict(json.loads(query_socket.makefile("rb").readline())[topic])
        except (OSError, ValueError, LookupError) as err:
            log.info("cannot query the gateway's %s: %s", topic, err)
            return {}

    def close(self) -> None:
        """Close the connection."""
        if self._socket is not None:
            self._socket.close()
            self._socket, self._receive_buffer = None, b""

    def _send(self, notification: dict[str, object]) -> None:
        connection = self._connection()
        if connection is None:
            return
        try:
            connection.settimeout(SEND_TIMEOUT_S)
            connection.sendall(json.dumps(notification).encode() + b"\n")
        except OSError:
            self._disconnect()

    def _connection(self) -> socket.socket | None:
        """Return the open socket, reconnecting at most every two seconds."""
        if self.path is None or self._socket is not None or time.monotonic() < self._again_at:
            return self._socket
        self._again_at = time.monotonic() + RECONNECT_S
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.settimeout(SEND_TIMEOUT_S)
            with socket_name(self.path) as name:
                connection.connect(name)
            connection.sendall(json.dumps({"run": self._run_id}).encode() + b"\n")
        except OSError:
            connection.close()
            return None
        self._socket = connection
        return connection

    def _disconnect(self) -> None:
        log.info("the gateway is unreachable; polling for replies instead")
        self.close()
