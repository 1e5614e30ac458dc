"""Python programs as forks of one process that has imported their libraries: for a federation on one computer.

Each site's processes would import Flower and torch, the largest part of what ``fl demo`` computes. Instead a group
starts a *stand-in*, which hands its arguments, environment, directory, process group and standard streams to the
server. That forks a *keeper*, which forks the program. The stand-in passes SIGTERM on and ends with the program's
status; when it is killed, so is the program. Without a server it becomes the program itself.

Standard library only, to start fast. The socket lies in a directory that only its owner can enter.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
import weakref
from collections.abc import Sequence

VARIABLE = "FEDFLEET_FORK_SOCKET"
LONGEST_BYTES = 1 << 20


def shared(argv: Sequence[str]) -> list[str]:
    """The command that runs a script or ``fl.processes.python(…)`` as a fork; the same one if there is no server."""
    return [sys.executable, "-I", "-S", __file__, "as", *argv] if VARIABLE in os.environ else list(argv)


def server(modules: Sequence[str]) -> list[str]:
    """The command of a server at the socket that ``VARIABLE`` names."""
    return [sys.executable, "-P", __file__, "serve", *modules]


def spare_exit() -> None:
    """Keep torch from taking back each of its operators when a fork ends, which takes longer than a small task."""
    for finalizer in list(getattr(weakref.finalize, "_registry", ())):
        if (held := finalizer.peek()) and getattr(held[1], "__module__", "") == "torch.library":
            finalizer.atexit = False


def _stand_in(argv: list[str]) -> None:
    line = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        line.connect(os.environ[VARIABLE])
        socket.send_fds(line, [json.dumps([argv, dict(os.environ), os.getcwd(), os.getpgrp()]).encode()], [0, 1, 2])
        signal.signal(signal.SIGTERM, lambda *_: line.send(b"."))
    except OSError:
        os.execv(argv[0], argv)  # noqa: S606, what ``shared`` was given
    with contextlib.suppress(OSError):
        status = int(line.recv(16) or 1)
        sys.exit(status if status >= 0 else 128 - status)
    sys.exit(1)


def _serve(modules: list[str]) -> socket.socket:
    """Returns in each keeper, with the line to its stand-in."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
        listening.bind(os.environ[VARIABLE])
        listening.listen(socket.SOMAXCONN)
        gc.disable()
        for name in modules:
            with contextlib.suppress(ImportError):  # who needs it will say so
                importlib.import_module(name)
        spare_exit()
        gc.freeze()
        gc.enable()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for keepers
        while True:
            line, _ = listening.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return line
            line.close()


def _keep(line: socket.socket) -> list[str]:
    """Returns in the program, with its command."""
    said, streams, _, _ = socket.recv_fds(line, LONGEST_BYTES, 3)
    argv, environment, directory, group = json.loads(said)
    os.setpgid(0, group)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    if (pid := os.fork()) == 0:
        line.close()
        return list(argv)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    ended = os.pidfd_open(pid)
    with contextlib.suppress(OSError):
        while ended not in select.select([line.fileno(), ended], [], [])[0] and line.recv(1):
            os.kill(pid, signal.SIGTERM)
    os.kill(pid, signal.SIGKILL)
    with contextlib.suppress(OSError):
        line.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    os._exit(0)


def _run(argv: list[str]) -> None:
    sys.argv = argv[2:] if argv[1:2] == ["-P"] else argv
    if sys.argv[0] == "-m":
        del sys.argv[0]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        _run(_keep(_serve(sys.argv[2:])))
    else:
        _stand_in(sys.argv[2:])
