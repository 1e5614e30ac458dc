"""Start the gateway as a member of the centre's process group. Called by ``server.processes.supervisor``."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from pathlib import Path

from fl.system.machine.portable import socket_name
from fl.system.processes.supervision import Group, Restart, python
from server.home import Home

GATEWAY = "gateway"
ENVIRONMENT = {"GRPC_SSL_CIPHER_SUITES": "ECDHE-RSA-AES256-GCM-SHA384"}
"""Enforces TLS 1.3, because gRPC has no minimum-version option. The certificates have ECDSA keys, so allowing only an
RSA suite makes every TLS 1.2 handshake fail, while TLS 1.3 suites are unaffected. gRPC reads this when it is loaded."""

# Sites are marked offline after 30 s without contact, so the gateway must restart well within that time.
RESTART = Restart(most_deaths=5, within_s=60, first_delay_s=0.2, longest_delay_s=5)


def start(group: Group, *, home: Path, env: Mapping[str, str]) -> None:
    """Start the gateway in a process group, which restarts it if it exits or hangs.

    Args:
        group: The process group.
        home: The centre's state directory, whose ``superlink/reach.json`` gives SuperLink's address.
        env: The gateway's environment (see ``fl.system.processes.supervision.environment``).

    Raises:
        ProcessError: If it cannot be started.
    """
    env = {**env, **ENVIRONMENT}
    argv = python("fl.cli", "server", "gateway", "--home", str(home))
    group.start(GATEWAY, argv, env=env, log=home / "gateway" / "gateway.log", restart=RESTART, has_heartbeat=True)


def is_ready(home: Path) -> bool:
    """Return whether the gateway accepts connections on its Unix socket, which it opens once sites can connect."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
        try:
            with socket_name(Home(home).socket) as name:
                client.connect(name)
        except OSError:
            return False
    return True
