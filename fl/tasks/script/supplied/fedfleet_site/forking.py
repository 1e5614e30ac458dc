"""The parent from which a simulation or a rehearsal forks scripts. ``fl.tasks.script.parents`` is the other end.

Each order and each answer is a line of JSON. The first order names the imports. Each later one asks for a fork, or for
a fork's exit status. A fork is reaped only then, so that its id cannot pass to another process unnoticed.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import random
import socket
import sys
from typing import Any, Mapping

from . import PROJECT, api


def serve(control: socket.socket) -> None:
    """Import the libraries, and carry out orders. Return only in a fork, which then has a site's surroundings."""
    with control, control.makefile("rb") as orders:
        _import_libraries(json.loads(orders.readline()))
        random_state = random.getstate()
        control.sendall(b"0\n")
        for order in map(json.loads, orders):
            if "poll" in order:
                answer = _exit_status(order["poll"])
            else:
                answer = _fork_session()
                if answer == 0:
                    random.setstate(random_state)  # Python seeds it again in each fork
                    _move(order)
                    return
            control.sendall(json.dumps(answer).encode() + b"\n")
    os._exit(0)


def _import_libraries(order: Mapping[str, Any]) -> None:
    gc.disable()  # imports make many objects and little garbage
    for statement in order["statements"]:
        exec(statement, {"__name__": "__main__"})  # noqa: S102
    for name in order["late_modules"]:
        if name.partition(".")[0] in sys.modules:
            with contextlib.suppress(ImportError):  # an earlier version lacks it
                importlib.import_module(name)
    files = (str(getattr(module, "__dict__", {}).get("__file__")) for module in list(sys.modules.values()))
    if any(file.startswith((PROJECT, os.path.join(order["directory"], ""))) for file in files):
        sys.exit("a library imports a module of the project")
    gc.freeze()  # a collection would write to, and so copy, every page that is shared
    gc.enable()
    pid = os.fork()  # OpenBLAS ends its threads for a fork, so only those that a fork would lack remain
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)


def _exit_status(pid: int) -> int | None:
    ended, status = os.waitpid(pid, os.WNOHANG)
    if not ended:
        return None
    return -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)


def _fork_session() -> int:
    """Fork, and return once the fork has its own session, so that its group can be killed."""
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.setsid()
    os.close(writing)
    if pid:
        os.read(reading, 1)
    os.close(reading)
    return pid


def _move(order: Mapping[str, Any]) -> None:
    """Take on a site's log, directory, arguments and variables, and renew what was derived from the parent's."""
    log = os.open(order["log"], os.O_WRONLY | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)
    earlier_path = _import_path()
    os.chdir(order["directory"])
    os.environ.update(order["variables"])
    sys.argv[1:] = order["arguments"]
    moved = dict(zip(earlier_path, _import_path()))
    sys.path[:] = [moved.get(entry, entry) for entry in sys.path]
    sys.modules[__package__].PROJECT = os.path.join(os.getcwd(), "")  # type: ignore[attr-defined]
    api.run = api.Run()
    if "tempfile" in sys.modules:
        sys.modules["tempfile"].tempdir = None  # type: ignore[attr-defined]
    if "multiprocessing.process" in sys.modules:
        sys.modules["multiprocessing.process"].ORIGINAL_DIR = os.getcwd()  # type: ignore[attr-defined]


def _import_path() -> list[str]:
    entries = [os.path.dirname(sys.argv[1]), *os.environ["PYTHONPATH"].split(os.pathsep)]
    return [os.path.abspath(entry) for entry in entries]
