"""A client for the gateway's Unix socket, which queries training windows, approvals and nodes.

A run's messages have their own connection; see ``fl.flower.grid.connection``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.protocol.hours import Spans
from fl.system.machine.portable import socket_name

log = logging.getLogger(__name__)

SOCKET_ENV_VAR = "FEDFLEET_GATEWAY_SOCKET"
"""Environment variable with the socket's path; SuperLink's executor passes it to ServerApps."""

SEND_TIMEOUT_S = 2.0
NODES_PER_MESSAGE = 10_000


@dataclasses.dataclass(frozen=True, slots=True)
class FileSupport:
    """The gateway's answer about files and nodes."""

    directory: Path
    """The parent of the runs' directories."""
    usable: frozenset[int]
    """The connected nodes to which the gateway delivers requests."""
    max_file_bytes: int


class GatewayClient:
    """A best-effort client of the gateway. No method raises or blocks for long.

    Args:
        path: The gateway's socket; ``None`` if there is no gateway.
    """

    def __init__(self, path: Path | None) -> None:
        self.path = path

    @classmethod
    def from_environment(cls) -> GatewayClient:
        """Return a client for the socket in ``FEDFLEET_GATEWAY_SOCKET``, which may be unset."""
        path = os.environ.get(SOCKET_ENV_VAR)
        return cls(Path(path) if path else None)

    def announce_run(self, sites: Sequence[str]) -> None:
        """Have the gateway wake these sites from standby, because a run is starting."""
        if self.path is None:
            return
        with contextlib.suppress(OSError), _connect(self.path) as connection:
            for start in range(0, len(sites), NODES_PER_MESSAGE):
                connection.sendall(json.dumps({"expected": sites[start : start + NODES_PER_MESSAGE]}).encode() + b"\n")

    def hours(self) -> Mapping[str, Spans]:
        """Return the training windows of the sites that reported any; empty without a gateway."""
        found = self._query("hours")
        return {site: tuple((begins_s, ends_s) for begins_s, ends_s in spans) for site, spans in found.items()}

    def with_approvals(self) -> list[str]:
        """Return the sites that reported having study approval enabled; empty without a gateway."""
        return sorted(self._query("approvals"))

    def revoked(self) -> list[str]:
        """Return the revoked sites; empty without a gateway."""
        return sorted(self._query("revoked"))

    def file_support(self) -> FileSupport | None:
        """Return the gateway's file directory and its nodes; ``None`` if it is unreachable."""
        found = self._query("files")
        if not found:
            return None
        return FileSupport(Path(found["directory"]), frozenset(found["usable"]), found["most_bytes"])

    def _query(self, topic: str) -> dict[str, Any]:
        if self.path is None:
            return {}
        try:
            with _connect(self.path) as query_socket:
                query_socket.sendall(json.dumps({topic: True}).encode() + b"\n")
                return dict(json.loads(query_socket.makefile("rb").readline())[topic])
        except (OSError, ValueError, LookupError) as err:
            log.info("cannot query the gateway's %s: %s", topic, err)
            return {}


@contextlib.contextmanager
def _connect(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(SEND_TIMEOUT_S)
        with socket_name(path) as name:
            connection.connect(name)
        yield connection
