"""Configures and starts Flower's unmodified SuperNode for ``fl site run``.

The SuperNode connects to the link as if it were SuperLink, authenticates with the node key, and leaves task execution
to the runner (``process`` isolation). It talks to the runner on 127.0.0.1. A shared secret prevents other local users
from claiming a task and its data. TLS prevents them from handing out tasks on its port while the SuperNode is stopped.
"""

from __future__ import annotations

import contextlib
import functools
import http.client
import json
import secrets
import ssl

from edge.home import Home, SiteFile
from fl.data.column_mapping import SiteTask
from fl.system import fork_server, processes, state_directory, task_variables
from fl.system.files import write_atomic
from fl.system.processes import Group, Restart

SUPERNODE = "supernode"
HOST = "127.0.0.1"
LOCAL = ("local.pem", "local.key")
"""The certificate and the key of the link's endpoint and of the SuperNode's Runtime API."""
AUTH_FAILED = "Exit Code: 305"
AUTH_FAILED_MESSAGE = "not authenticated yet: the node is not registered, or the centre is unreachable; trying again"
# A SuperNode exits with code 305 if authentication fails, and a node is registered only shortly after enrolment.
RESTART = Restart(expected={AUTH_FAILED: AUTH_FAILED_MESSAGE}, expected_delay_s=2.0)


def node_config(home: Home, site: SiteFile) -> str:
    """Return the value of ``--node-config``, which describes the site to every app."""
    values: dict[str, bool | int | float | str] = {
        "partition-id": site.partition_id,
        "num-partitions": site.num_partitions,
        **site.node_config,
        "site": site.id,
    }
    if site.data_dir is not None:
        values["data-dir"] = str(site.data_dir.resolve())
    if site.data_parallel:
        values["fedfleet-ranks"] = 0 if site.data_parallel is True else site.data_parallel
    if site.task != SiteTask():
        values["task-rename"] = site.task.encode()
    if (home.secagg / "authority.pub").exists():
        values["secagg-dir"] = str(home.secagg.resolve())
    return " ".join(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in values.items())


def make_secret(home: Home) -> None:
    """Generate the secret that the SuperNode and the runner share until the site restarts.

    Raises:
        StorageError: If it cannot be written.
    """
    write_atomic(home.executor_secret, secrets.token_bytes(32), mode=0o600)


def start(group: Group, home: Home, site: SiteFile, *, link_port: int, port: int) -> None:
    """Start the SuperNode.

    Args:
        group: The site's process group.
        home: The state directory.
        site: The site's configuration.
        link_port: Loopback port of the link's endpoint.
        port: Loopback port for the SuperNode's Runtime API, which the runner calls.

    Raises:
        ProcessError: If it cannot be started.
    """
    argv = [
        processes.program("flower-supernode"),
        *("--superlink", f"{HOST}:{link_port}"),
        *("--root-certificates", str(home.local_ca)),
        *("--auth-supernode-private-key", str(home.node_key)),
        *("--isolation", "process"),
        *("--host", HOST, "--port", str(port)),
        *("--ssl-ca-certfile", str(home.local_ca)),
        *("--ssl-certfile", str(home.certificates / LOCAL[0])),
        *("--ssl-keyfile", str(home.keys / LOCAL[1])),
        *("--superexec-auth-secret-file", str(home.executor_secret)),
        *("--node-config", node_config(home, site)),
    ]
    log = home.path / "supernode.log"
    argv = fork_server.forked_command(argv)
    probe = functools.partial(_answers, port, ssl.create_default_context(cafile=home.local_ca))
    group.start(SUPERNODE, argv, env=environment(home, site), log=log, restart=RESTART, probe=probe)


def _answers(port: int, trust: ssl.SSLContext, timeout_s: float) -> bool:
    connection = http.client.HTTPSConnection(HOST, port, timeout=timeout_s, context=trust)
    try:
        with contextlib.closing(connection):
            connection.request("GET", "/health")
            connection.getresponse().read()
    except (OSError, http.client.HTTPException):
        return False
    return True


def environment(home: Home, site: SiteFile) -> dict[str, str]:
    """Return the environment variables of the site's processes."""
    return processes.environment(
        home=home.path / "flower", threads=site.threads, extra=state_directory.environment(home.path)
    )


def runner_environment(home: Home, site: SiteFile) -> dict[str, str]:
    """Return those of the runner, which its tasks inherit unless they have pods."""
    variables = environment(home, site)
    return variables if site.pods else task_variables.select(variables, site.code_variables)
