"""Configures and starts Flower's unmodified SuperNode for ``fl site run``.

The SuperNode connects to the link as if it were SuperLink, activates the site's node with the node key, and keeps it
online. It gets no messages, and starts no executor (``process`` isolation). Flower always opens its Runtime API, on
127.0.0.1 here, so a secret that no other process uses closes that API to other local users.
"""

from __future__ import annotations

import contextlib
import functools
import http.client
import json
import secrets

from edge.home import Home
from edge.site_file import SiteFile
from fl.flower.node_config import NodeConfig
from fl.system.current_task import task_variables
from fl.system.files import state_directory, write_atomic
from fl.system.processes import fork_server, supervision
from fl.system.processes.supervision import Group, Restart

SUPERNODE = "supernode"
HOST = "127.0.0.1"
AUTH_FAILED = "Exit Code: 305"
AUTH_FAILED_MESSAGE = "not authenticated yet: the node is not registered, or the centre is unreachable; trying again"
# A SuperNode exits with code 305 if authentication fails, and a node is registered only shortly after enrolment.
RESTART = Restart(expected={AUTH_FAILED: AUTH_FAILED_MESSAGE}, expected_delay_s=2.0)


def node_config(home: Home, site: SiteFile) -> str:
    """Return the node config, which describes the site to every app, in the syntax of Flower's ``--node-config``."""
    own = NodeConfig(
        site=site.id,
        data_dir=site.data_dir and site.data_dir.resolve(),
        ranks=0 if site.data_parallel is True else site.data_parallel or None,
        task=site.task,
        secagg_dir=home.secagg.resolve() if (home.secagg / "authority.pub").exists() else None,
    )
    values = {
        "partition-id": site.partition_id,
        "num-partitions": site.num_partitions,
        **site.node_config,
        **own.entries(),
    }
    return " ".join(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in values.items())


def start(group: Group, home: Home, site: SiteFile, *, link_port: int, port: int) -> None:
    """Start the SuperNode.

    Args:
        group: The site's process group.
        home: The state directory.
        site: The site's configuration.
        link_port: Loopback port of the link's endpoint.
        port: Loopback port for the SuperNode's Runtime API, which answers its health check.

    Raises:
        ProcessError: If it cannot be started.
        StorageError: If its secret cannot be written.
    """
    write_atomic(home.executor_secret, secrets.token_bytes(32), mode=0o600)
    argv = [
        supervision.program("flower-supernode"),
        *("--superlink", f"{HOST}:{link_port}"),
        *("--root-certificates", str(home.local_ca)),
        *("--auth-supernode-private-key", str(home.node_key)),
        *("--isolation", "process"),
        *("--host", HOST, "--port", str(port)),
        *("--superexec-auth-secret-file", str(home.executor_secret)),
    ]
    log = home.path / "supernode.log"
    argv = fork_server.forked_command(argv)
    probe = functools.partial(_answers, port)
    group.start(SUPERNODE, argv, env=environment(home, site), log=log, restart=RESTART, probe=probe)


def _answers(port: int, timeout_s: float) -> bool:
    connection = http.client.HTTPConnection(HOST, port, timeout=timeout_s)
    try:
        with contextlib.closing(connection):
            connection.request("GET", "/health")
            connection.getresponse().read()
    except (OSError, http.client.HTTPException):
        return False
    return True


def environment(home: Home, site: SiteFile) -> dict[str, str]:
    """Return the environment variables of the site's processes."""
    return supervision.environment(
        home=home.path / "flower", threads=site.threads, extra=state_directory.environment(home.path)
    )


def runner_environment(home: Home, site: SiteFile) -> dict[str, str]:
    """Return those of the runner, which its tasks inherit unless they have pods."""
    variables = environment(home, site) | task_variables.FIXED_HASHES
    return variables if site.pods else task_variables.select(variables, site.code_variables)
