"""The gateway's Unix socket, which exchanges notifications with ServerApps and commands so that neither side polls.

The protocol is JSON lines, and only processes of the gateway's user can connect. A client sends:

* ``{"direct": id}``: the rest of the connection carries this run's messages and replies; see ``serverapps``.
* ``{"expected": [sites]}``: a run that may use these sites is starting, so they should leave standby.
* ``{"changed": true}``: the site registry has changed.
* ``{"hours": true}``: requests the sites' training windows, ``{"hours": {site: [[from, to], …]}}``.
* ``{"approvals": true}``: requests the sites that have study approval enabled, ``{"approvals": {site: true}}``.
* ``{"revoked": true}``: requests the revoked sites, ``{"revoked": {site: true}}``.
* ``{"files": true}``: requests ``{"files": {"directory": …, "most_bytes": …, "usable": [nodes]}}``: the file directory,
  the upload size limit, and the nodes that get requests.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from fl.errors import StorageError
from fl.protocol.hours import Spans
from fl.system.machine.portable import socket_name
from server.gateway import store_access
from server.gateway.routing import serverapps
from server.gateway.routing.router import Router

log = logging.getLogger(__name__)

MAX_LINE_BYTES = 1024 * 1024


class Notices:
    """The notification socket and its connected clients.

    Args:
        changed: Called when the registry changed.
        files: Returns the response to a ``files`` request.
        router: Routes the messages of the ServerApps' connections.
    """

    def __init__(self, changed: Callable[[], None], files: Callable[[], Mapping[str, object]], router: Router) -> None:
        self._changed, self._files, self._router = changed, files, router
        self._hours: dict[str, Spans] = {}
        self._approvals: dict[str, bool] = {}
        self.revoked: Callable[[], Iterable[str]] = tuple
        """Returns the revoked sites. It may block."""

    def set_training_windows(self, site: str, hours: Spans | None) -> None:
        """Store a site's training windows; ``None`` means no restriction."""
        self._hours.pop(site, None)
        if hours is not None:
            self._hours[site] = hours

    def set_has_approvals(self, site: str, has_approvals: bool) -> None:
        """Store whether a site has study approval enabled."""
        self._approvals.pop(site, None)
        if has_approvals:
            self._approvals[site] = True

    async def serve(self, path: Path) -> asyncio.Server:
        """Listen; a socket that a crashed gateway left behind is replaced."""
        path.unlink(missing_ok=True)
        listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        os.fchmod(listening.fileno(), 0o600)  # before bind, so that no other user can ever connect
        with socket_name(path) as name:
            listening.bind(name)
        return await asyncio.start_unix_server(self._serve_client, sock=listening, limit=MAX_LINE_BYTES)

    async def _serve_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while line := await reader.readline():
                match json.loads(line):
                    case {"direct": int(run_id)}:
                        await serverapps.serve(self._router, run_id, reader, writer)
                        break
                    case {"revoked": True}:
                        writer.write(json.dumps({"revoked": await self._read_revoked()}).encode() + b"\n")
                    case other:
                        self._handle_line(writer, other)
        except (ConnectionError, asyncio.CancelledError):
            pass  # the client disconnected, or the gateway is shutting down
        except (ValueError, TypeError, AttributeError) as err:
            log.warning("invalid line on the gateway's socket: %s", err)
        finally:
            writer.close()

    async def _read_revoked(self) -> dict[str, bool]:
        """Query the store, because a run can lose a site before the gateway is notified of its revocation."""
        try:
            return dict.fromkeys(await store_access.read(self.revoked), True)
        except StorageError as err:
            log.error("%s", err.message)
            return {}

    def _handle_line(self, writer: asyncio.StreamWriter, line: dict[str, object]) -> None:
        match line:
            case {"expected": [*sites]}:
                self._router.announce_run([site for site in sites if isinstance(site, str)])
            case {"hours": True}:
                writer.write(json.dumps({"hours": self._hours}).encode() + b"\n")
            case {"approvals": True}:
                writer.write(json.dumps({"approvals": self._approvals}).encode() + b"\n")
            case {"files": True}:
                writer.write(json.dumps({"files": self._files()}).encode() + b"\n")
            case {"changed": True}:
                self._changed()
            case _:
                raise ValueError("unknown notification")
