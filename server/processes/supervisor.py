"""Start the centre's processes as one group: SuperLink, its executor, the gateway and the control plane.

Each process is restarted independently. ``fl server up`` and the local federation (``server.local``) both use this
module. SuperLink listens on loopback, with a new certificate at each start of the centre. Its executor passes the
gateway's socket to ServerApps, which send their messages through it.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from fl.errors import InputError, StorageError, UnreachableError
from fl.flower.grid.gateway_client import SOCKET_ENV_VAR as GATEWAY_SOCKET
from fl.flower.wire import database
from fl.journal import run_log
from fl.system.files import state_directory
from fl.system.logs import log_records
from fl.system.machine import portable
from fl.system.network import ports
from fl.system.processes import fork_server, process_states, supervision
from fl.system.processes.hangs import MAX_DOUBLINGS, Hang
from fl.system.processes.supervision import Child, Group, Restart, python
from server import hangs
from server.flower import certificates
from server.home import Home
from server.processes import gateway, superlink

if TYPE_CHECKING:
    from fl.flower.wire.control import Control

HOST = superlink.HOST
READY_WITHIN_S = 300.0
_GIVE_UP_AFTER_S = 86_400.0
"""Longer than any migration, which a new start would only repeat. The group replaces a hung process much sooner."""
TICK_S = 0.1
CONTROL_PLANE = "control plane"
SERVERAPP = "serverapp"
CONTROL_PLANE_RESTART = Restart(most_deaths=5, within_s=60, first_delay_s=0.2, longest_delay_s=5)
CHECK_INTERVAL_S = 5.0
STUCK_AFTER_S = 30.0
"""If a run has been pending for this long, the executor is considered hung."""


def start(
    group: Group,
    home: Home,
    *,
    say: Callable[[str], None],
    with_control_plane: bool = False,
    own_fork_server: bool = False,
) -> None:
    """Start the centre's processes and wait until sites can reach it.

    Flower is imported into this process only if runs were interrupted.

    Args:
        group: The process group. SuperLink's temporary keys are erased when the group ends.
        home: The centre's state directory, created by ``server.registry.registrar.init_home``.
        say: Called with each progress message.
        with_control_plane: Whether to start the control plane too.
        own_fork_server: Whether ServerApps get a fork server of their own even if the environment names one.

    Raises:
        ConfigError: If the state directory is not initialised.
        ProcessError: If a process keeps crashing, or is not ready in time.
    """
    home.config()
    group.on_hang = functools.partial(hangs.record, home)
    run_log.rotation()  # an invalid setting would otherwise crash each ServerApp
    portable.raise_open_file_limit()  # the gateway has a socket for each site, and a ServerApp maps each update
    keys = home.superlink / "keys"
    home.superlink.mkdir(mode=0o700, exist_ok=True)
    home.standby.unlink(missing_ok=True)
    for path in (keys, home.superlink / "reach.json", home.socket, home.standby, home.starting):
        group.erase(path)
    files = certificates.create(keys)
    port = ports.free_port(reserve=True)
    env = {**_environment(home), GATEWAY_SOCKET: str(home.socket.resolve())}
    home.write_reach(f"{superlink.HOST}:{port}", files.ca)
    superlink.start(group, home=home.superlink, port=port, files=files, env=env)
    gateway.start(group, home=home.path, env=env)  # in parallel, because both are slow to start
    # Unfinished Flower runs from before this start have lost their ServerApps and would start again from scratch.
    # They are stopped before the scheduler starts, which resumes them from their journals instead.
    has_unfinished = _has_unfinished(home)
    if with_control_plane and not has_unfinished:
        with contextlib.suppress(OSError):  # on a full disk, it may listen a moment early
            home.starting.touch(0o600)
        start_control_plane(group, home)

    def ready() -> bool:
        return superlink.is_healthy(port, files.ca) and gateway.is_ready(home.path)

    wait(group, ready, "the start of SuperLink and gateway", say)
    if has_unfinished:
        with home.connect() as control:
            wait(group, lambda: _stop_unfinished(control), "the list of earlier runs", say)
        if with_control_plane:
            start_control_plane(group, home)
    if own_fork_server or fork_server.SOCKET_ENV_VAR not in env:
        env[fork_server.SOCKET_ENV_VAR] = str(
            superlink.start_forks(group, superlink.SERVERAPP, home=home.superlink, env=env)
        )
    # Flower discards a ServerApp's output after storing it as the run's log, so the engine also logs to this file.
    env[log_records.SERVERAPP_LOG_ENV_VAR] = str(logs(home)[SERVERAPP].resolve())
    group.rotate(logs(home)[SERVERAPP])
    superlink.start_executor(group, home=home.superlink, port=port, files=files, env=env)
    home.starting.unlink(missing_ok=True)


def _has_unfinished(home: Home) -> bool:
    try:
        return bool(database.tasks(home.superlink_database)[1])
    except StorageError:  # SuperLink migrates an old database, or reports a damaged one
        return True


def wait(
    group: Group, until: Callable[[], bool], what: str, say: Callable[[str], None], tick_s: float = TICK_S
) -> None:
    """Wait for a step of the start-up, and repeat calls that get no answer. A busy computer is slow, not broken.

    Raises:
        ProcessError: If a process keeps crashing, or the step takes a day.
    """
    remind_at, has_failed = time.monotonic() + READY_WITHIN_S, False

    def is_done() -> bool:
        nonlocal remind_at, has_failed
        if time.monotonic() > remind_at:
            remind_at = time.monotonic() + READY_WITHIN_S
            files = ", ".join(sorted({str(child.log) for child in group.children.values()}))
            say(f"{what} is slow; still waiting; the logs are {files}")
        try:
            return until()
        except UnreachableError as err:
            if not has_failed:
                say(f"{err.message}; still waiting")
            has_failed = True
            return False

    group.wait(is_done, what=what, timeout_s=_GIVE_UP_AFTER_S, say=say, tick_s=tick_s)


def _stop_unfinished(control: Control) -> bool:
    for run in control.runs():
        if not run.is_finished:
            with contextlib.suppress(InputError):  # SuperLink has just ended the run itself
                control.stop(run.run_id)
    return True


def _environment(home: Home) -> dict[str, str]:
    return supervision.environment(home=home.superlink / "flower", extra=state_directory.environment(home.root))


def start_control_plane(group: Group, home: Home) -> None:
    """Start the control plane in a process group, which restarts it at the same address if it exits or hangs."""
    home.control.mkdir(mode=0o700, exist_ok=True)
    facts = home.path / "control.json"
    facts.unlink(missing_ok=True)
    group.erase(facts)
    argv = python("server.control_plane", "--home", str(home.path))
    env = _environment(home)
    group.start(
        CONTROL_PLANE,
        fork_server.forked_command(argv),
        env=env,
        log=logs(home)[CONTROL_PLANE],
        restart=CONTROL_PLANE_RESTART,
        has_heartbeat=True,
    )


def wait_for_control_plane(group: Group, home: Home, *, say: Callable[[str], None]) -> str:
    """Wait until the control plane is ready.

    Returns:
        The control plane's URL.

    Raises:
        ProcessError: If the process keeps crashing, or is not ready in time.
    """
    facts = home.path / "control.json"
    wait(group, facts.exists, "the start of the control plane", say)
    return str(json.loads(facts.read_text(encoding="utf-8"))["url"])


def logs(home: Home) -> dict[str, Path]:
    """Return the log file of each component."""
    return {
        superlink.SUPERLINK: home.superlink / "superlink.log",
        superlink.EXECUTOR: home.superlink / "executor.log",
        SERVERAPP: home.superlink / "serverapp.log",
        gateway.GATEWAY: home.gateway / "gateway.log",
        CONTROL_PLANE: home.control / "control.log",
    }


class ExecutorWatch:
    """Kills Flower's executor if it hangs, which a database error can cause.

    Args:
        group: The executor's process group, which restarts it.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self._checked_at = 0.0
        self._pending_s: dict[int, float] = {}
        self._kills = 0
        """Each kill that did not help doubles the time that the next executor gets."""

    def look(self) -> list[str]:
        """Check the executor, at most every few seconds. Call this regularly; it returns a message after a kill."""
        now, child = time.monotonic(), self._group.children.get(superlink.EXECUTOR)
        if now - self._checked_at < CHECK_INTERVAL_S or child is None or child.is_suspended:
            return []
        passed_s = min(now - self._checked_at, 2 * CHECK_INTERVAL_S)  # the host may have been suspended
        self._checked_at = now
        try:
            _, unfinished = database.tasks(child.log.with_name(superlink.DATABASE))
        except StorageError:
            return []
        pending = {task for task, is_pending in unfinished.items() if is_pending}
        if self._pending_s.keys() - pending:
            self._kills = 0
        if not (pending and child.is_running) or self._is_excused(child):
            self._pending_s = dict.fromkeys(pending, 0.0)
            return []
        before = self._pending_s
        self._pending_s = {task: before[task] + passed_s if task in before else 0.0 for task in pending}
        allowed_s = STUCK_AFTER_S * 2 ** min(self._kills, MAX_DOUBLINGS)
        if max(self._pending_s.values()) < allowed_s:
            return []
        # The ServerApps are separate processes and keep running.
        with contextlib.suppress(ProcessLookupError):
            os.kill(child.process.pid, signal.SIGKILL)
        self._pending_s = dict.fromkeys(pending, 0.0)
        self._kills += 1
        self._group.on_hang(Hang(superlink.EXECUTOR, allowed_s))
        return [f"{superlink.EXECUTOR} has not started a pending run for {allowed_s:g} s: restarting it"]

    def _is_excused(self, executor: Child) -> bool:
        """Return whether the executor is still importing, or has no SuperLink to ask."""
        if superlink.SUPERLINK not in self._group.children:
            return False
        is_new = time.monotonic() - executor.started_at < READY_WITHIN_S
        is_importing = is_new and process_states.is_busy(executor.process.pid)
        return is_importing or not self._group.answers[superlink.SUPERLINK].is_answering
