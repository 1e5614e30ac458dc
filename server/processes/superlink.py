"""Start Flower's SuperLink and its executor in the centre's process group. Called by ``supervisor``.

SuperLink runs with TLS and process isolation, so ServerApps are children of the executor, not of SuperLink. If
SuperLink is killed and restarts, its runs are still alive and their state is in its SQLite file.
It listens on 127.0.0.1 only, and admits only callers that can read its keys (``fl.flower.wire.access``). Sites connect
through the gateway.
"""

from __future__ import annotations

import http.client
import ssl
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path

from fl.errors import ConfigError
from fl.flower import launchers
from fl.flower.wire import task_token
from fl.system.current_task.task_variables import FIXED_HASHES
from fl.system.files import write_atomic
from fl.system.network import ports
from fl.system.processes import fork_server, supervision
from fl.system.processes.supervision import Group, Restart
from server import hangs
from server.flower import task_leases
from server.flower.certificates import Files

SUPERLINK = "superlink"
EXECUTOR = "superlink executor"
FORKS = "fork server"
HOST = "127.0.0.1"
PROGRAM = "from {module} import {function}\n{function}()\n"
PROGRAMS = {"flower-superlink": launchers.superlink, "flwr-serverapp": launchers.serverapp}
"""By the name of a Flower program, the function that patches and runs it."""
UNPATCHED = "FEDFLEET_UNPATCHED_SUPERLINK"
"""Environment variable: ``1`` starts Flower's own ``flower-superlink``, without the patch that starts runs sooner."""
SERVERAPP = ("fl.flower.serverapp_process", "fl.flower.server_app", "httpcore")
"""Modules that the fork server preloads for ServerApps."""
DATABASE = "state.db"
RESTART = Restart(most_deaths=5, within_s=60, first_delay_s=0.2, longest_delay_s=5)


def start(group: Group, *, home: Path, port: int, files: Files, env: Mapping[str, str]) -> None:
    """Start SuperLink in a process group, which restarts it if it exits or hangs.

    Args:
        group: The process group.
        home: Directory for the database and the logs; created if needed.
        port: A free port on 127.0.0.1.
        files: Certificate, key and secrets.
        env: SuperLink's environment (see ``fl.system.processes.supervision.environment``).

    Raises:
        ConfigError: If ``UNPATCHED`` has an invalid value.
        ProcessError: If it cannot be started.
    """
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    if is_patched(env):
        program = fork_server.forked_command(supervision.script(_write_launcher(home, "flower-superlink")))
    else:
        program = supervision.python("fl.flower.wire.superlink", supervision.program("flower-superlink"))
    argv = [
        *program,
        *("--host", HOST, "--port", str(port)),
        *("--isolation", "process"),
        *("--database", str(home / DATABASE)),
        *("--ssl-ca-certfile", str(files.ca)),
        *("--ssl-certfile", str(files.certificate)),
        *("--ssl-keyfile", str(files.key)),
        "--enable-supernode-auth",
        *("--superexec-auth-secret-file", str(files.executor_secret)),
        "--disable-runtime-dependency-installation",
    ]
    argv = task_leases.argv(home / DATABASE, argv)

    def probe(timeout_s: float) -> bool:
        return is_healthy(port, files.ca, timeout_s=timeout_s)

    group.start(SUPERLINK, argv, env=env, log=home / "superlink.log", restart=RESTART, probe=probe)


def start_forks(group: Group, modules: Sequence[str], *, home: Path, env: Mapping[str, str], name: str = FORKS) -> Path:
    """Start a fork server that preloads these modules, and return the path of its socket."""
    path = home.resolve() / fork_server.SOCKET_NAME
    path.unlink(missing_ok=True)
    group.erase(path)
    env = {**env, **FIXED_HASHES, fork_server.SOCKET_ENV_VAR: str(path)}
    argv = fork_server.server(modules)
    server = group.start(name, argv, env=env, log=home / "forks.log", restart=RESTART, has_heartbeat=True)
    if modules == SERVERAPP:
        server.forks_name = hangs.SERVERAPP
    return path


def start_executor(group: Group, *, home: Path, port: int, files: Files, env: Mapping[str, str]) -> None:
    """Start SuperLink's executor, which launches the ServerApps. Call this once SuperLink is ready.

    Flower backs off after each failed call, so an executor that starts too early is late to start its first task.
    Arguments and errors are those of ``start``.
    """
    env = {**env, **FIXED_HASHES, **_serverapp_launcher_env(home, env)}
    argv = [
        *supervision.python("fl.flower.wire.executor", supervision.program("flower-superexec")),
        *("--runtime-api-address", f"{HOST}:{port}"),
        *("--root-certificates", str(files.ca)),
        *("--superexec-auth-secret-file", str(files.executor_secret)),
    ]
    argv = fork_server.forked_command(argv)
    executor = group.start(EXECUTOR, argv, env=env, log=home / "executor.log", restart=RESTART)
    executor.forks_name = hangs.SERVERAPP


def _serverapp_launcher_env(home: Path, env: Mapping[str, str]) -> Mapping[str, str]:
    """Write the ServerApp launcher, and return the environment variables that make the executor use it."""
    folders = home / "runs"  # Home.run_folders
    folders.mkdir(mode=0o700, exist_ok=True)
    return {
        task_token.LAUNCHER_ENV_VAR: str(_write_launcher(home, "flwr-serverapp")),
        "FEDFLEET_RUN_FOLDERS": str(folders.resolve()),
        "FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.05" if is_patched(env) else "1",  # patched, each poll is a long poll
    }


def is_patched(env: Mapping[str, str]) -> bool:
    value = env.get(UNPATCHED) or "0"
    if value not in ("0", "1"):
        raise ConfigError(f"{UNPATCHED} is {value!r}, must be 0 or 1", hint=f"export {UNPATCHED}=1")
    return value == "0"


def _write_launcher(home: Path, name: str) -> Path:
    """Write the script that replaces a Flower program. Python reads it, so its file system may be ``noexec``."""
    program = home.resolve() / "bin" / name
    program.parent.mkdir(mode=0o700, exist_ok=True)
    text = PROGRAM.format(module=PROGRAMS[name].__module__, function=PROGRAMS[name].__name__)
    write_atomic(program, text, mode=0o600)
    return program


def is_healthy(port: int, ca: Path, *, timeout_s: float = 5.0) -> bool:
    """Return whether SuperLink responds on this port, with a certificate signed by this CA."""
    if not ports.accepts_connections(HOST, port):  # much cheaper, and this is polled during startup
        return False
    context = ssl.create_default_context(cafile=str(ca))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        with opener.open(f"https://{HOST}:{port}/health", timeout=timeout_s) as answer:
            return bool(answer.status == 200)
    except (OSError, http.client.HTTPException):
        return False
