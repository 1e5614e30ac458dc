"""Runs the model server for ``fl site run`` while the owner's policy opts in to serving.

The server has its own process group, and none of its failures is raised, so that it can never stop training.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import secrets
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from edge.home import Home
from edge.owner.egress import lost_state
from edge.serving import storage
from edge.serving.servers import HOST, SERVER_FILE, STATUS_TOKEN_FILE, ServerFile, url_of
from edge.site_file import SiteFile, split_address
from fl.config import to_dict
from fl.errors import ConfigError, FLError, ProcessError, StorageError
from fl.policy.reloading import PolicyFile
from fl.serving.directory import STATE_FILE
from fl.system.backoff import backoff_s
from fl.system.files import read_secret, state_directory, write_atomic
from fl.system.installation import extras
from fl.system.network import ports
from fl.system.network.loopback import is_loopback
from fl.system.processes.hangs import Hang
from fl.system.processes.supervision import Group, describe_status, last_lines, python

NAME, LOG = "model server", "serving.log"
_ACCESS_LOG = "serving-access.jsonl"
MODULES = ("onnxruntime", "starlette", "uvicorn", "prometheus_client")
QUICK_RESTARTS, FIRST_DELAY_S, LONGEST_DELAY_S, FORGET_AFTER_S = 5, 0.5, 30.0, 300.0
CRASHES_RETAINED = 10
GRACE_S = 3.0


class Supervisor:
    """Starts, restarts and stops one model server. Call ``poll`` regularly, and ``close`` at the end.

    Args:
        home: The state directory.
        warn: Called with each failure that differs from the last.
        say: Called when the server is started for the first time, or stopped by the policy.
        hold: File descriptors that stay open until the server has exited.
    """

    def __init__(
        self, home: Home, *, warn: Callable[[str], None], say: Callable[[str], None], hold: Sequence[int] = ()
    ) -> None:
        self._home, self._warn, self._say, self._hold = home, warn, say, hold
        site = home.site()
        self._is_external, self._models = bool(site.serving.servers), home.models(site)
        self._policy = PolicyFile(home.policy)
        self._group: Group | None = None
        self.on_hang: Callable[[Hang], None] = lambda hang: None
        """Called when a hung server has been killed."""
        self._state, self._written = ServerFile(), ServerFile()
        self._failures: list[float] = []
        self._start_at, self._last_problem = 0.0, ""
        with contextlib.suppress(OSError):
            (home.serving / SERVER_FILE).unlink()

    def poll(self) -> None:
        """Bring the server into the state that the policy asks for."""
        if self._is_external:
            return
        try:
            if not self._is_wanted():
                if self._state != ServerFile():
                    self._stop()
                    self._state, self._start_at, self._last_problem = ServerFile(), 0.0, ""
                    self._say("the model server is stopped, because the policy allows no model")
            elif self._group is not None:
                self._check(self._group)
            elif time.monotonic() >= self._start_at:
                self._start()
        except FLError as err:
            self._fail(err.message_with_hint)
        except OSError as err:
            self._fail(str(err))
        self._write()

    def close(self) -> None:
        """Stop the server."""
        self._stop()
        with contextlib.suppress(OSError):
            (self._home.serving / SERVER_FILE).unlink()

    def _is_wanted(self) -> bool:
        policy = self._policy.now()
        if self._policy.error and not policy.serving.models:
            # The policy may have been invalid since the start. The models that were served before stay in service.
            return any(self._models.glob(f"*/{STATE_FILE}"))
        return bool(policy.serving.models)

    def _start(self) -> None:
        home, site = self._home, self._home.site()  # read again, so that a corrected address needs no restart
        if notice := lost_state.notice(home):  # a backup may have a revoked token, or a withdrawn release
            raise ConfigError(notice)
        extras.require(*MODULES, extra="serving")
        storage.make_directory(home.serving, 0o700)
        status_port = ports.free_port(reserve=True)
        argv = python("fl.serving", *_arguments(home, site, status_port))
        self._group = Group(grace_s=GRACE_S, hold=self._hold)
        self._group.on_hang = self.on_hang
        env = {**os.environ, "ORT_DISABLE_TELEMETRY": "1", "PYTHONUNBUFFERED": "1"}
        env |= state_directory.environment(home.path)
        child = self._group.start(NAME, argv, env=env, log=home.path / LOG, has_heartbeat=True)
        if (url := url_of(site.serving)) != self._state.url:
            self._say(f"starting the model server at {url}; see fl site model status")
        self._state = ServerFile(
            url=url, pid=child.process.pid, status_port=status_port, crashes_s=self._state.crashes_s
        )

    def _check(self, group: Group) -> None:
        child = group.children[NAME]
        if (status := child.process.poll()) is None:
            for line in group.poll():  # rotates the log, and kills a hung server
                self._warn(f"the {line}")
            if time.monotonic() - child.started_at > LONGEST_DELAY_S:
                self._last_problem = ""
            return
        if status < 0:  # an exit status means a wrong setting or a busy port, for which no model is to blame
            crashes_s = (*self._state.crashes_s[1 - CRASHES_RETAINED :], time.time())
            self._state = dataclasses.replace(self._state, crashes_s=crashes_s)
            raise ProcessError(f"it {describe_status(status)}")
        raise ProcessError(f"it {describe_status(status)}: {_last_error(child.log)}", hint=f"read {child.log}")

    def _fail(self, problem: str) -> None:
        self._stop()
        now = time.monotonic()
        self._failures = [*(at for at in self._failures if now - at < FORGET_AFTER_S), now]
        self._start_at = now + backoff_s(len(self._failures) - QUICK_RESTARTS, FIRST_DELAY_S, LONGEST_DELAY_S)
        self._state = dataclasses.replace(self._state, pid=0, status_port=0, problem=problem)
        if problem != self._last_problem:
            self._warn(f"the model server is not running, and will be started again: {problem}")
        self._last_problem = problem

    def _stop(self) -> None:
        if self._group is not None:
            group, self._group = self._group, None
            with group:
                if NAME in group.children:
                    group.stop(NAME, timeout_s=GRACE_S)

    def _write(self) -> None:
        if self._state == self._written:
            return
        path, text = self._home.serving / SERVER_FILE, json.dumps(to_dict(self._state))
        with contextlib.suppress(StorageError):  # repeated at the next poll
            storage.make_directory(path.parent, 0o700)
            storage.using_reserve(path.parent, lambda: write_atomic(path, text, mode=0o600, sync=False))
            self._written = self._state


def _arguments(home: Home, site: SiteFile, status_port: int) -> list[str]:
    settings = site.serving
    host, port = split_address(settings.address)
    if not (is_loopback(host) or settings.tls_cert or settings.behind_tls_proxy):
        raise ConfigError(
            f"serving.address {settings.address} would receive tokens and inputs unencrypted",
            hint=f"in {home.site_file}, set serving.tls_cert and serving.tls_key, "
            "or serving.behind_tls_proxy if a proxy provides TLS",
            code="needs_tls",
            key="serving.tls_cert",
        )
    token = home.serving_token(site)
    if settings.token_file is None:
        _generate_token(token)
    read_secret(token)
    # The status document has histograms of the inputs, which other users of this computer must not read.
    _generate_token(home.serving / STATUS_TOKEN_FILE)
    options = {
        "--models": home.models(site),
        "--host": host,
        "--port": port,
        "--token-file": token,
        "--status-host": HOST,
        "--status-port": status_port,
        "--status-token-file": home.serving / STATUS_TOKEN_FILE,
        "--tls-cert": settings.tls_cert and home.path / settings.tls_cert,
        "--tls-key": settings.tls_key and home.path / settings.tls_key,
        "--access-log": home.path / _ACCESS_LOG,
        "--idle-unload-s": settings.idle_unload_s,
    }
    arguments = [f"{option}={value}" for option, value in options.items() if value is not None]
    if settings.behind_tls_proxy:
        arguments.append("--behind-tls-proxy")
    return arguments


def _generate_token(path: Path) -> None:
    if not path.exists():
        storage.make_directory(path.parent, 0o700)
        write_atomic(path, secrets.token_urlsafe(32) + "\n", mode=0o600)


def _last_error(log: Path) -> str:
    lines = last_lines(log, 3).splitlines() or ["it printed nothing"]
    return next((line.partition("error: ")[2] for line in reversed(lines) if "error: " in line), lines[-1])
