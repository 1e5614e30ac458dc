"""The runner's HTTPS endpoint, from which task pods download input and to which they upload output.

::

    GET  /v1/revision                   the handshake, with which a pod starts
    GET  /v1/task                       long poll of up to 20 s; 200 a task, 204 none yet, 410 exit
    GET  /v1/task/N/{bundle,received,secagg}     the app, the message, the secure aggregation state
    GET  /v1/task/N/model               the model attached to the message, if the task has one
    GET  /v1/task/N/base-NAME           a file of the base model that the run sends, unless the pod has it
    GET  /v1/task/N/state-KEY           a file of the run's site state, unless the pod has it
    POST /v1/task/N/alive               heartbeat with progress and output, every 2 s; 200 continue, 410 cancel
    PUT  /v1/task/N/{answered,secagg}   the reply; the changed secure aggregation state
    PUT  /v1/task/N/file                the update or masked vector attached to the reply
    PUT  /v1/task/N/state-M             a file of the site state that the task has written
    PUT  /v1/task/N/state               the list of changes to the site state
    POST /v1/task/N/outcome             the result, which ends the task

Each pod has its own bearer token and can access only its own current task. The runner generates a new certificate at
each start, and pods receive its CA with their token. Each request and response states its sender's revision. A pod
whose first request has another revision than the runner's gets only 410. For a task with ``check``, the pod does not
run the app: it uploads its report on the app's requirements as ``answered``. A pod may get ``{"release": [RUN, …]}`` in
place of a task, and then ends the processes of those runs.
"""

from __future__ import annotations

import dataclasses
import hashlib
import http.server
import json
import os
import re
import secrets
import socket
import ssl
import threading
import time
from pathlib import Path
from typing import Any

from edge.runner.executors.pods import network_probe
from edge.runner.executors.pods.client import HANDSHAKE_PATH, ISOLATION_HEADER, REVISION_HEADER, revision_in
from edge.runner.executors.pods.heartbeats import Heartbeats
from edge.status import isolation
from fl.errors import BusyError
from fl.link.certificates import for_loopback
from fl.protocol import handshake
from fl.system.files import write_atomic

POLL_S = 20.0
STALLED_S = 60.0
LONGEST_JSON_BYTES = 1024 * 1024
_BLOCK_BYTES = 1 << 20
_SYNC_BYTES = 256 << 20
"""Site state is synced while it arrives, because one sync of many GB would hold up the runner's own heartbeats."""
HAS_TASK, NO_TASK, GONE = 200, 204, 410


@dataclasses.dataclass(slots=True, kw_only=True)
class PodJob:
    """A task execution assigned to a pod."""

    number: int
    order: dict[str, Any]
    """The task's parameters: the app's digest, limits and threads."""
    inputs: dict[str, Path]
    """Files that the pod may fetch, by name."""
    outputs: dict[str, Path]
    """Destinations of the files that the pod may upload, by name."""
    directories: dict[str, Path] = dataclasses.field(default_factory=dict)
    """Destinations of numbered files: the upload ``NAME-7`` becomes the file ``7`` in the directory of ``NAME``."""
    needs_isolation: bool = False
    """Whether only a pod that has found its NetworkPolicy enforced may receive the task."""
    taken_at: float | None = None
    """Monotonic time at which the pod fetched its message, which is when the task starts."""
    transferred_at: float = 0.0
    """Monotonic time at which a block of one of its files was last sent or received."""
    outcome: dict[str, Any] | None = None
    is_withdrawn: bool = False
    heartbeats: Heartbeats = dataclasses.field(default_factory=Heartbeats, init=False)

    def destination(self, name: str) -> Path | None:
        """Return where an upload is stored; ``None`` if the pod may not upload it."""
        numbered = re.fullmatch(r"(.+)-([0-9]{1,3})", name)
        if numbered and numbered[1] in self.directories:
            return self.directories[numbered[1]] / numbered[2]
        return self.outputs.get(name)


class PodSession:
    """The endpoint's state for one pod: its token, its current task and its last request.

    Args:
        endpoint: The endpoint that the pod calls.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self.token = secrets.token_urlsafe(32)
        self.last_request_at: float | None = None
        """Monotonic time of its last request; ``None`` before its first poll."""
        self.is_isolated: bool | None = None
        """The result of ``network_probe``; ``None`` if the pod has reported none."""
        self.refusal: str | None = None
        """Why its image is refused; empty if it is accepted, and ``None`` before the handshake."""
        self._released: list[str] = []
        self._job: PodJob | None = None
        self._is_dismissed = False
        self._changed = endpoint.changed

    @property
    def job(self) -> PodJob | None:
        """The pod's current task."""
        return self._job

    def note_transfer(self, job: PodJob) -> None:
        """Count a block of a file as a sign of life, because a pod sends no heartbeat during a transfer."""
        job.transferred_at = time.monotonic()
        self.last_request_at = job.transferred_at

    def offer(self, job: PodJob) -> None:
        """Assign a task, which the pod's long poll returns."""
        with self._changed:
            self._job = job
            self._changed.notify_all()

    def withdraw(self) -> None:
        """Cancel the pod's current task."""
        with self._changed:
            if self._job is not None:
                self._job.is_withdrawn = True
            self._job = None
            self._changed.notify_all()

    def release(self, run: str) -> None:
        """Make the pod end the process that it keeps for a run."""
        with self._changed:
            self._released.append(run)
            self._changed.notify_all()

    def take_released(self) -> list[str]:
        """Return the runs that were released since the last call."""
        with self._changed:
            released = self._released
            self._released = []
        return released

    def dismiss(self) -> None:
        """Make the pod exit at its next request."""
        with self._changed:
            self._job, self._is_dismissed = None, True
            self._changed.notify_all()

    def wait(self, job: PodJob, timeout_s: float) -> None:
        """Wait until the pod has reported a task's outcome, or until the timeout."""
        with self._changed:
            self._changed.wait_for(lambda: job.outcome is not None, timeout_s)

    def next_job(self) -> tuple[int, PodJob | None]:
        """Wait up to ``POLL_S`` for a task, and return the HTTP status and the task."""
        with self._changed:
            self._changed.wait_for(lambda: self._has_open_job() or self._released or self._is_dismissed, POLL_S)
            if self._is_dismissed:
                return GONE, None
            return (HAS_TASK, self._job) if self._has_open_job() else (NO_TASK, None)

    def _has_open_job(self) -> bool:
        return self._job is not None and self._job.outcome is None

    def close_job(self, job: PodJob, outcome: dict[str, Any]) -> None:
        """Record the outcome that the pod reported."""
        with self._changed:
            job.outcome = outcome
            self._changed.notify_all()


class Endpoint:
    """The HTTPS server, which runs in threads of the runner.

    Args:
        work: Directory for the certificate and its key, which only the owner can read.
        port: The port, on all interfaces; 0 picks a free one.

    Raises:
        BusyError: If the port is taken.
    """

    def __init__(self, work: Path, port: int) -> None:
        self.changed = threading.Condition()
        self._sessions: dict[bytes, PodSession] = {}
        self.authority, certificate, key = for_loopback("fedfleet runner")
        write_atomic(work / "endpoint.pem", certificate)
        write_atomic(work / "endpoint.key", key, mode=0o600)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(work / "endpoint.pem", work / "endpoint.key")
        try:
            self._server = _Server(("", port), self, context)
        except OSError as err:
            raise BusyError(f"port {port} for task pods is taken", hint="change port in pods.toml") from err
        self.port = int(self._server.server_address[1])
        threading.Thread(target=self._server.serve_forever, name="pods", daemon=True).start()

    def seat(self) -> PodSession:
        """Register a new pod and generate its token."""
        session = PodSession(self)
        with self.changed:
            self._sessions[_digest(session.token)] = session
        return session

    def unregister(self, seat: PodSession) -> None:
        """Dismiss a pod and revoke its token."""
        seat.dismiss()
        with self.changed:
            self._sessions.pop(_digest(seat.token), None)

    def session_for(self, token: str) -> PodSession | None:
        """Return the session of a token. The lookup uses its digest, so that timing reveals nothing about tokens."""
        with self.changed:
            return self._sessions.get(_digest(token))

    def close(self) -> None:
        """Stop listening."""
        self._server.shutdown()
        self._server.server_close()


class _Server(http.server.ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 32

    def __init__(self, address: tuple[str, int], endpoint: Endpoint, context: ssl.SSLContext) -> None:
        self.endpoint = endpoint
        self._context = context
        super().__init__(address, _Handler)

    def get_request(self) -> tuple[socket.socket, Any]:
        connection, address = super().get_request()
        connection.settimeout(STALLED_S)
        # Do the handshake in the handler's thread, so that a stalled client blocks no other pod.
        return self._context.wrap_socket(connection, server_side=True, do_handshake_on_connect=False), address

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore disconnects: the pod retries, or its Kubernetes status shows the failure."""


def _describe_missing_isolation(session: PodSession) -> str:
    cause = isolation.UNKNOWN if session.is_isolated is None else isolation.UNENFORCED
    return f"custom code requires an enforced NetworkPolicy, but {cause}; at the site: fl site conformance"


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # otherwise each body waits 40 ms for the acknowledgement of its headers
    server: _Server

    def do_GET(self) -> None:
        """Serve the next task or an input file."""
        if (session := self._authenticate()) is None:
            return
        if self.path == HANDSHAKE_PATH:
            self._json(200)
            return
        if self.path == "/v1/task":
            status, job = session.next_job()
            if released := session.take_released():  # the next poll returns the task, if there is one
                self._json(HAS_TASK, {"release": released})
                return
            if job and job.needs_isolation and not session.is_isolated:
                session.close_job(job, {"failure": _describe_missing_isolation(session)})
                status, job = GONE, None
            self._json(status, {"number": job.number} | job.order if job else None)
            return
        if (found := self._job(session)) is None:
            return
        job, name = found
        if name not in job.inputs:
            self._json(404)
            return
        with job.inputs[name].open("rb") as file:
            self.send_response(200)
            self.send_header("Content-Length", str(os.fstat(file.fileno()).st_size))
            self.end_headers()
            while block := file.read(_BLOCK_BYTES):
                self.wfile.write(block)
                session.note_transfer(job)
        if name == "received" and job.taken_at is None:
            job.taken_at = time.monotonic()

    def do_PUT(self) -> None:
        """Store an output file."""
        if (session := self._authenticate()) is None or (found := self._job(session)) is None:
            return
        job, name = found
        path = job.destination(name)
        if path is None:
            self._json(404)
            return
        part = path.with_suffix(f"{path.suffix}.{secrets.token_hex(4)}.part")
        try:
            with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                left = self._length()
                unsynced_bytes = 0
                while left and (data := self.rfile.read(min(left, _BLOCK_BYTES))):
                    file.write(data)
                    left -= len(data)
                    unsynced_bytes += len(data)
                    if unsynced_bytes >= _SYNC_BYTES and name not in job.outputs:
                        os.fsync(file.fileno())
                        unsynced_bytes = 0
                    session.note_transfer(job)
            if left:
                self.close_connection = True  # the pod disconnected during the upload
                return
            if job.is_withdrawn:
                self._json(GONE)
                return
            part.rename(path)
        except OSError:  # disk full: the pod reports this in its outcome
            self.close_connection = True
            self._json(507)
            return
        finally:
            part.unlink(missing_ok=True)
        self._json(200)

    def do_POST(self) -> None:
        """Receive a task's heartbeat or outcome."""
        if (session := self._authenticate()) is None:
            return
        payload = self._read_json()
        if (found := self._job(session)) is None or payload is None:
            return
        job, name = found
        if name == "outcome":
            session.close_job(job, payload)
        elif name == "alive":
            job.heartbeats.receive(payload)
        self._json(200 if name in ("outcome", "alive") else 404)

    def _authenticate(self) -> PodSession | None:
        kind, _, token = self.headers.get("Authorization", "").partition(" ")
        session = self.server.endpoint.session_for(token) if kind == "Bearer" else None
        if session is not None and session.refusal is None:  # a later request could come from an app
            session.refusal = handshake.task_pod_refusal(pod=revision_in(self.headers), runner=handshake.REVISION)
        if session is None or session.refusal:
            self.close_connection = True
            # A dismissed pod, a refused pod and an unknown client get the same response.
            self._json(GONE)
            return None
        if self.path == HANDSHAKE_PATH:  # the pod has yet to import torch and test its isolation
            return session
        if session.last_request_at is None:
            probed = self.headers.get(ISOLATION_HEADER)
            if probed in (network_probe.ISOLATED, network_probe.NOT_ISOLATED):
                session.is_isolated = probed == network_probe.ISOLATED
        session.last_request_at = time.monotonic()
        return session

    def _job(self, session: PodSession) -> tuple[PodJob, str] | None:
        """Return the pod's task and the requested name, if the path refers to that task."""
        parts = self.path.split("/")
        job = session.job
        if len(parts) == 5 and parts[:3] == ["", "v1", "task"] and job is not None and parts[3] == str(job.number):
            return job, parts[4]
        self.close_connection = True
        self._json(GONE)
        return None

    def _length(self) -> int:
        length = self.headers.get("Content-Length", "0")
        return int(length) if length.isdigit() else 0

    def _read_json(self) -> dict[str, Any] | None:
        if self._length() > LONGEST_JSON_BYTES:
            self.close_connection = True
            self._json(413)
            return None
        try:
            payload = json.loads(self.rfile.read(self._length()) or b"{}")
        except ValueError:
            payload = None
        if not isinstance(payload, dict):
            self._json(400)
            return None
        return payload

    def _json(self, status: int, body: dict[str, Any] | None = None) -> None:
        content = b"" if body is None else json.dumps(body).encode()
        self.send_response(status)
        if status != NO_TASK:
            self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def end_headers(self) -> None:
        """State the runner's revision in each response."""
        self.send_header(REVISION_HEADER, str(handshake.REVISION))
        super().end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Disable the access log, because pods poll every few seconds."""


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()
