"""The HTTPS client with which a task pod's agent calls the runner. ``endpoint`` documents the API."""

from __future__ import annotations

import contextlib
import email.message
import http.client
import json
import os
import re
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from edge.runner.executors.pods import network_probe
from fl.errors import RefusedError
from fl.protocol import handshake

ORPHANED_S = 60.0
"""The pod exits if it cannot reach the runner for this long."""
CALL_S = 40.0
SERVER_NAME = "localhost"
"""The name in the endpoint's certificate, regardless of its address. The pinned CA alone authenticates it."""
HANDSHAKE_PATH = "/v1/revision"
REVISION_HEADER = "Fedfleet-Revision"
"""In each request and each response; see ``fl.protocol.handshake``."""
ISOLATION_HEADER = "Fedfleet-Isolation"
"""The result of ``network_probe``."""

_Body = Path | dict[str, Any] | None


class TaskCancelledError(Exception):
    """The runner has cancelled this task or dismissed this pod."""


class OrphanedError(Exception):
    """The runner is unreachable."""


def revision_in(headers: email.message.Message) -> int:
    """Return the revision that a request or response states."""
    stated = headers.get(REVISION_HEADER, "")
    return int(stated) if re.fullmatch("[0-9]{1,9}", stated) else handshake.UNSTATED_REVISION


class RunnerClient:
    """A pod's client for the runner's endpoint.

    Args:
        address: ``host:port``.
        secrets: Directory with ``token`` and ``authority.pem``.
    """

    def __init__(self, address: str, secrets: Path) -> None:
        self._host, _, port = address.rpartition(":")
        self._port = int(port)
        self._token = (secrets / "token").read_text()
        self._tls = ssl.create_default_context(cadata=(secrets / "authority.pem").read_text())
        self._tls.minimum_version = ssl.TLSVersion.TLSv1_3
        self._connection: http.client.HTTPConnection | None = None
        self._secrets = secrets
        self._headers = {"Authorization": f"Bearer {self._token}", REVISION_HEADER: str(handshake.REVISION)}

    def shake_hands(self) -> None:
        """Exchange revisions with the runner, and close the connection.

        Raises:
            RefusedError: If the revisions differ.
            OrphanedError: If the runner is unreachable.
        """
        response = self._request("GET", HANDSHAKE_PATH)
        self._close()
        refusal = handshake.task_pod_refusal(pod=handshake.REVISION, runner=revision_in(response.headers))
        if refusal:
            raise RefusedError(refusal)

    def probe_isolation(self) -> None:
        """Test the pod's NetworkPolicy. Call it before ``ask``, because the runner trusts only the first poll."""
        result = network_probe.probe(self._host.strip("[]"), self._port, self._secrets, ORPHANED_S)
        if result:
            self._headers[ISOLATION_HEADER] = result

    def ask(self) -> dict[str, Any] | None:
        """Long-poll for the next task; return ``None`` if there is none yet.

        Raises:
            TaskCancelledError: If the pod has been dismissed.
            OrphanedError: If the runner is unreachable.
        """
        with self._call("GET", "/v1/task") as response:
            return dict(json.loads(response.read())) if response.status == 200 else None

    def fetch(self, number: int, name: str, path: Path) -> None:
        """Download one of a task's input files to ``path``."""
        with path.open("wb") as file:
            file.writelines(self.stream(number, name))

    def stream(self, number: int, name: str) -> Iterator[bytes]:
        """Yield one of a task's input files in blocks."""
        with self._call("GET", f"/v1/task/{number}/{name}") as response:
            received_bytes = 0
            while block := response.read(1 << 20):
                received_bytes += len(block)
                yield block
            if received_bytes != int(response.headers["Content-Length"]):
                raise OSError(f"{name} was truncated")

    def upload(self, number: int, name: str, path: Path) -> None:
        """Upload one of a task's output files."""
        with self._call("PUT", f"/v1/task/{number}/{name}", path) as response:
            if response.status != 200:
                raise OSError(f"the runner has no disk space for the {name} of the task")

    def post_status(self, number: int, name: str, body: dict[str, Any] | None = None) -> None:
        """Send a task's heartbeat (``alive``) or its ``outcome``."""
        with self._call("POST", f"/v1/task/{number}/{name}", body or {}) as response:
            response.read()

    def _request(self, method: str, path: str, body: _Body = None) -> http.client.HTTPResponse:
        deadline = time.monotonic() + ORPHANED_S
        while True:
            try:
                return self._once(method, path, body)
            except (OSError, http.client.HTTPException) as err:
                self._close()
                if time.monotonic() > deadline:
                    raise OrphanedError(f"the runner does not answer: {err}") from err
                time.sleep(0.5)

    @contextlib.contextmanager
    def _call(self, method: str, path: str, body: _Body = None) -> Iterator[http.client.HTTPResponse]:
        response = self._request(method, path, body)
        if response.status == 410:
            self._close()
            raise TaskCancelledError("cancelled by the runner")
        try:
            yield response
        except BaseException:
            self._close()
            raise
        response.read()
        if response.will_close:
            self._close()

    def _once(self, method: str, path: str, body: _Body) -> http.client.HTTPResponse:
        connection = self._connect()
        headers = dict(self._headers)
        if isinstance(body, Path):
            with body.open("rb") as file:
                headers["Content-Length"] = str(os.fstat(file.fileno()).st_size)
                connection.request(method, path, file, headers)
        else:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
        return connection.getresponse()

    def _connect(self) -> http.client.HTTPConnection:
        if self._connection is None:
            connection = _PinnedConnection(self._host, self._port, self._tls)
            connection.connect()
            self._connection = connection
        return self._connection

    def _close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class _PinnedConnection(http.client.HTTPSConnection):
    """A TLS connection that is verified against the pinned CA, because the certificate does not name the address."""

    def __init__(self, host: str, port: int, context: ssl.SSLContext) -> None:
        super().__init__(host.strip("[]"), port, timeout=CALL_S, context=context, blocksize=1 << 20)
        self._pinned = context

    def connect(self) -> None:
        """Connect and verify the server's certificate."""
        http.client.HTTPConnection.connect(self)
        self.sock = self._pinned.wrap_socket(self.sock, server_hostname=SERVER_NAME)
