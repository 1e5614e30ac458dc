"""Forks the scripts of a simulation or a rehearsal from a parent that has imported only their libraries.

The parent is a launcher, started as the first site's script would be. ``shared_imports`` decides what it imports, and
``fedfleet_site.forking`` is its code. Whenever a fork could differ from a new interpreter, there is no fork.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.system.files.trees import remove_tree
from fl.system.machine import cgroup, portable
from fl.tasks.script import shared_imports
from fl.tasks.script.command import LAUNCHER, Launch
from fl.tasks.script.supplied import fedfleet_script

log = logging.getLogger(__name__)

_SITE_VARIABLES = ("PYTHONPATH", fedfleet_script.SETTINGS_VARIABLE, fedfleet_script.PIPELINE_SEED_VARIABLE)
"""They may differ between a parent and its fork, which renews what was derived from them."""
_NUM_OPEN_FILES = 4
"""The parent's standard streams and its connection. Forks would share any other file's position, or a GPU's driver."""
_POLL_S = 0.005


class Parents:
    """A run's parents: one for each script, interpreter and choice of GPUs. Threads may share it."""

    def __init__(self) -> None:
        self._parents: dict[tuple[str | None, ...], _Parent] = {}

    def fork(self, launch: Launch, variables: Mapping[str, str], output: Path) -> Fork | None:
        """Start a script with these environment variables and this log; ``None`` if it needs a new interpreter."""
        if launch.ranks is not None or not portable.can_fork_workers():
            return None
        key = (launch.interpreter, launch.arguments[0], variables.get("CUDA_VISIBLE_DEVICES"))
        return self._parents.setdefault(key, _Parent()).fork(launch, variables, output)

    def interrupt(self) -> None:
        """Kill the parents that are still importing."""
        for parent in list(self._parents.values()):
            parent.interrupt()

    def close(self) -> None:
        """End the parents. Their forks must have ended."""
        while self._parents:
            self._parents.popitem()[1].close()


class Fork:
    """A script's process, with the methods of ``subprocess.Popen`` that ``ScriptProcess`` uses."""

    def __init__(self, parent: _Parent, pid: int) -> None:
        self.pid = pid
        self._parent = parent
        self._status: int | None = None

    def poll(self) -> int | None:
        """Return the exit status, if it has ended. It ends with its parent, because only that can tell the status."""
        if self._status is None:
            try:
                self._status = self._parent.ask({"poll": self.pid})
            except OSError:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(self.pid, signal.SIGKILL)
                self._status = -signal.SIGKILL
        return self._status

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit status, or raise ``subprocess.TimeoutExpired`` after so many seconds."""
        began = time.monotonic()
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - began > timeout:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            time.sleep(_POLL_S)
        return status


class _Parent:
    """One parent, which starts with its first fork."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._resources = contextlib.ExitStack()
        self._launch: Launch | None = None
        self._importing: subprocess.Popen[bytes] | None = None
        self._is_ready = False

    def fork(self, launch: Launch, variables: Mapping[str, str], output: Path) -> Fork | None:
        with self._lock:
            if self._launch is None:
                self._launch = launch
                self._start(launch, variables)
            if not self._is_ready or _shared_variables(launch) != _shared_variables(self._launch):
                return None
            with output.open("ab") as file:
                file.write(self._import_output)
            order = {
                "directory": str(launch.directory.absolute()),
                "arguments": launch.arguments,
                "variables": dict(variables.items() - self._variables.items()),
                "log": str(output.absolute()),
            }
            try:
                return Fork(self, self.ask(order))
            except OSError:
                return None

    def ask(self, order: Mapping[str, Any]) -> Any:
        """Return the answer to an order, or raise ``OSError`` if the parent has ended."""
        with self._lock:
            try:
                self._control.sendall(json.dumps(order).encode() + b"\n")
                answer = self._answers.readline()
                if not answer:
                    raise ConnectionResetError("the parent has ended")
            except BaseException:  # also Ctrl-C, after which the next order would get this one's answer
                self.close()
                raise
        return json.loads(answer)

    def interrupt(self) -> None:
        if process := self._importing:
            process.kill()

    def close(self) -> None:
        with self._lock:
            self._is_ready = False
            self._resources.close()

    def _start(self, launch: Launch, variables: Mapping[str, str]) -> None:
        imports = shared_imports.find(launch.directory, launch.arguments[0])
        if imports is None:
            return
        temporary = Path(tempfile.mkdtemp(prefix="fl-"))
        self._resources.callback(remove_tree, temporary)
        self._variables = {**variables, "TMPDIR": str(temporary)}
        process = self._importing = self._spawn(launch, temporary / "output")
        try:
            self.ask({**dataclasses.asdict(imports), "directory": str(launch.directory.absolute())})
        except OSError:  # a new interpreter reports any error at the script's line
            log.info("each script starts a new interpreter, because its libraries cannot be imported without it")
            return
        finally:
            self._importing = None
        if _has_unshareable_resource(process.pid):
            log.info("each script starts a new interpreter, because a library starts a thread or opens a file")
            self.close()
            return
        self._import_output = (temporary / "output").read_bytes()
        self._is_ready = True

    def _spawn(self, launch: Launch, output: Path) -> subprocess.Popen[bytes]:
        self._control, control = socket.socketpair()
        lifeline, watched = socket.socketpair()
        self._control.settimeout(None)  # the caller may have set a default
        self._answers = self._control.makefile("rb")
        for resource in (self._control, self._answers, lifeline):
            self._resources.callback(resource.close)
        with control, watched, output.open("ab") as file:
            descriptors = (control.fileno(), watched.fileno())
            process = subprocess.Popen(
                [launch.interpreter, str(LAUNCHER), "--parent", *map(str, descriptors), launch.arguments[0]],
                cwd=launch.directory,
                env=self._variables,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
                pass_fds=descriptors,
            )
        self._resources.callback(process.wait)
        self._resources.callback(process.kill)
        return process


def _shared_variables(launch: Launch) -> dict[str, str]:
    return {name: value for name, value in launch.variables.items() if name not in _SITE_VARIABLES}


def _has_unshareable_resource(pid: int) -> bool:
    """Return whether a process has a thread that a fork may need, or has opened a file."""
    directory = portable.process_directory(pid)
    names = (cgroup.read(thread / "comm") for thread in directory.glob("task/*") if thread.name != str(pid))
    has_thread = any(not name.startswith("jemalloc") for name in names)  # that one only releases memory
    return has_thread or len(list(directory.glob("fd/*"))) != _NUM_OPEN_FILES
