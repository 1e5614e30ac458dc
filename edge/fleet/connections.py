"""The ``fl fleet`` side of the worker protocol: start ``edge.fleet.worker`` and send it actions to run on hosts."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import select
import shutil
import socket
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

from fl import console
from fl.errors import ProcessError
from fl.system.processes.supervision import Group, python

START_TIMEOUT_S = 60.0
TICK_S = 0.2

COMMAND = (*python("edge.fleet.worker"),)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The result of an action at one site."""

    site: str
    ok: bool
    result: Any = None
    kind: str = ""
    """The kind of failure: ``unreachable``, ``refused`` or ``failed``."""
    error: str = ""
    """A one-line error message."""
    seconds: float = 0.0
    notes: Sequence[str] = ()
    """Lines for the operator, such as where an owner's file was copied. A failed action can have them too."""


class Connections:
    """SSH connections to hosts, held by a worker process. The worker exits when this closes or its process dies.

    Args:
        hosts: Names and data for pyinfra's inventory.
        log: File for pyinfra's output.
        executes: Whether to run operations. If false, this is a dry run.
        connect_timeout_s: Timeout for each connection.
        command: The worker's command line. Tests use a worker with fake hosts.
        hold: File descriptors that stay open until the worker exits, such as the fleet's lock.
    """

    def __init__(
        self,
        hosts: Sequence[tuple[str, Mapping[str, Any]]],
        *,
        log: Path,
        executes: bool,
        connect_timeout_s: float = 15.0,
        command: Sequence[str] = COMMAND,
        hold: Sequence[int] = (),
    ) -> None:
        self._hosts, self._log, self._executes = hosts, log, executes
        self._connect_timeout_s, self._command, self._hold = connect_timeout_s, command, hold
        self._next = 0
        self._buffer = b""

    def __enter__(self) -> Connections:
        # Unix socket paths have a short length limit, which the fleet's state directory could exceed.
        self._folder = Path(tempfile.mkdtemp(prefix="fl-fleet-"))
        self._group = Group(grace_s=2.0, hold=self._hold)
        try:
            self._group.erase(self._folder)
            path = self._folder / "worker"
            with socket.socket(socket.AF_UNIX) as listener:
                listener.bind(str(path))
                listener.listen(1)
                listener.settimeout(TICK_S)
                env = {**os.environ, "PYINFRA_PROGRESS": "off", "PYTHONUNBUFFERED": "1"}
                self._group.start("the fleet's worker", [*self._command, str(path)], env=env, log=self._log)
                self._connection = self._accept(listener)
            setup = {
                "hosts": list(self._hosts),
                "executes": self._executes,
                "connect_timeout_s": self._connect_timeout_s,
            }
            self._connection.sendall(json.dumps(setup).encode() + b"\n")
        except BaseException:
            self._group.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._connection.close()
        self._group.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def each(
        self,
        sites: Iterable[str],
        do: str,
        *,
        parallel: int,
        arguments: Callable[[str], Mapping[str, Any]] = lambda site: {},
        started: Callable[[str], None] = lambda site: None,
        step: Callable[[str, str], None] = lambda site, what: None,
        is_stopping: Callable[[], bool] = lambda: False,
        tick: Callable[[], None] = lambda: None,
    ) -> Iterator[Answer]:
        """Run an action at several sites in parallel, and yield the results as they arrive.

        Args:
            sites: Site ids.
            do: Name of the action; see ``edge.fleet.worker``.
            parallel: Maximum number of sites in progress.
            arguments: Returns a site's arguments. Called just before the site starts.
            started: Called before a site starts, so that state can be saved before the site changes.
            step: Called with the name of each operation that a site starts.
            is_stopping: Once it returns true, no more sites start. Sites in progress finish.
            tick: Called periodically.

        Raises:
            ProcessError: If the worker exits.
        """
        waiting, busy = deque(sites), dict[int, str]()
        while waiting or busy:
            while waiting and len(busy) < parallel and not is_stopping():
                site = waiting.popleft()
                started(site)
                self._next += 1
                busy[self._next] = site
                request = {"id": self._next, "site": site, "do": do, "arguments": dict(arguments(site))}
                self._connection.sendall(json.dumps(request).encode() + b"\n")
            if not busy:
                return
            for message in self._messages():
                site = busy.get(message["id"], "")
                if "step" in message:
                    step(site, message["step"])
                elif warning := message.get("warning"):
                    console.warn(f"{site}: {warning}")
                elif site:
                    del busy[message.pop("id")]
                    yield Answer(site=site, **message)
            tick()

    def _messages(self) -> Iterator[dict[str, Any]]:
        """Yield the worker's messages that arrive within one tick."""
        readable, _, _ = select.select([self._connection], [], [], TICK_S)
        if not readable:
            self._group.poll()
            return
        piece = self._connection.recv(1 << 18)
        if not piece:
            time.sleep(TICK_S)
            self._group.poll()  # raises with the worker's exit status
            raise ProcessError("the fleet's worker closed its connection", hint=f"read {self._log}")
        lines = (self._buffer + piece).split(b"\n")
        self._buffer = lines.pop()
        for line in lines:
            yield json.loads(line)

    def _accept(self, listener: socket.socket) -> socket.socket:
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            with contextlib.suppress(TimeoutError):
                return listener.accept()[0]
            self._group.poll()
            if time.monotonic() > deadline:
                raise ProcessError("the fleet's worker did not start", hint=f"read {self._log}")
