"""Tests whether the cluster enforces a task pod's NetworkPolicy, before any app runs in the pod.

The runner listens on a second port, which its ingress rule allows and the pod's egress rule denies. The pod finds that
port in its Secret, tries it, and states the result in its first poll. It probes no other address.
"""

from __future__ import annotations

import json
import socket
import socketserver
import threading
import time
from pathlib import Path

from fl.errors import BusyError

PORT_VARIABLE = "FEDFLEET_PROBE_PORT"
FILE = "probe.json"
ISOLATED = "isolated"
NOT_ISOLATED = "not-isolated"
CONNECT_S = 2.0
"""How long an unanswered connection attempt lasts. Linux repeats a lost SYN after one second."""
SETTLE_S = 10.0
"""How long a controller may need to apply the policy to a new pod, which can connect to anything until then."""
RETRY_S = 0.5


class Listener(socketserver.TCPServer):
    """The runner's second port, which closes each connection without reading or writing.

    Raises:
        BusyError: If the port is taken.
    """

    allow_reuse_address = True
    request_queue_size = 128

    def __init__(self, port: int) -> None:
        try:
            super().__init__(("", port), socketserver.BaseRequestHandler)
        except OSError as err:
            hint = "change probe_port in pods.toml, or the chart's tasks.port"
            raise BusyError(f"port {port} for the test of the NetworkPolicy is taken", hint=hint) from err
        threading.Thread(target=self.serve_forever, name="network probe", daemon=True).start()

    def instructions(self, *, waits_for_policy: bool) -> bytes:
        """Return the content of ``FILE`` for a new pod."""
        settle_s = SETTLE_S if waits_for_policy else 0.0
        return json.dumps({"port": self.server_address[1], "settle_s": settle_s}).encode()

    def close(self) -> None:
        """Stop listening."""
        self.shutdown()
        self.server_close()


def probe(host: str, allowed_port: int, secrets: Path, within_s: float) -> str:
    """Return ``ISOLATED`` or ``NOT_ISOLATED``; an empty string if the runner asks for no test or is unreachable."""
    if not (secrets / FILE).exists():
        return ""
    instructions = json.loads((secrets / FILE).read_bytes())
    began = time.monotonic()
    while time.monotonic() - began < within_s:
        # A failed connection proves nothing unless the allowed port answers before and after it.
        if _connects(host, allowed_port):
            is_open = _connects(host, instructions["port"])
            if is_open and time.monotonic() - began >= instructions["settle_s"]:
                return NOT_ISOLATED
            if not is_open and _connects(host, allowed_port):
                return ISOLATED
        time.sleep(RETRY_S)
    return ""


def _connects(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), CONNECT_S).close()
    except OSError:
        return False
    return True
