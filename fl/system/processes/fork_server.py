"""A fork server that starts Python programs with their libraries preloaded: ServerApps, and a local federation.

Importing Flower and torch takes longer than a federated query, and is most of the demo's CPU time. The caller therefore
starts a small *proxy* process, which sends its arguments, environment, directory, process group and standard streams to
the fork server. The server forks a *supervisor*, which forks the program. The proxy forwards SIGTERM and exits with the
program's status; if the proxy is killed, so is the program. Without a server, the proxy executes the program directly.

The proxy uses only the standard library, to start fast. The socket is in a directory that only its owner can enter.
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
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence

SOCKET_ENV_VAR = "FEDFLEET_FORK_SOCKET"
SOCKET_NAME = "forks.sock"
MAX_REQUEST_BYTES = 1 << 20
MODULES_ENV_VAR = "FEDFLEET_FORK_MODULES"
"""More modules to preload. As arguments they are in every fork's command line, where ``pkill -f`` matches them."""
_GROUP_SIGNAL_S = 0.1
"""The time within which a SIGTERM for all processes of a group has reached each of them."""


def forked_command(argv: Sequence[str], env: Mapping[str, str] = os.environ) -> list[str]:
    """Wrap a script or ``processes.python(…)`` command to run as a fork; unchanged if there is no fork server."""
    return [sys.executable, "-I", "-S", __file__, "as", *argv] if SOCKET_ENV_VAR in env else list(argv)


def server(modules: Sequence[str]) -> list[str]:
    """Return the command that starts a fork server on the socket that ``SOCKET_ENV_VAR`` names."""
    return [sys.executable, "-P", __file__, "serve", *modules]


def skip_torch_finalizers() -> None:
    """Skip torch's deregistration of its operators at exit, which takes longer than a small task."""
    for finalizer in list(getattr(weakref.finalize, "_registry", ())):
        if (registration := finalizer.peek()) and getattr(registration[1], "__module__", "") == "torch.library":
            finalizer.atexit = False


@contextlib.contextmanager
def _address() -> Iterator[str]:
    """As ``fl.system.machine.portable.socket_name``, which the proxy cannot import."""
    path, name = os.path.split(os.environ[SOCKET_ENV_VAR])
    directory = os.open(path, os.O_PATH)
    try:
        yield f"/proc/self/fd/{directory}/{name}"
    finally:
        os.close(directory)


def _run_proxy(argv: list[str]) -> None:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        with _address() as address:
            connection.connect(address)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        socket.send_fds(
            connection, [json.dumps([argv, dict(os.environ), os.getcwd(), os.getpgrp()]).encode()], [0, 1, 2]
        )
    except OSError:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        os.execv(argv[0], argv)  # noqa: S606, the caller's own command
    connection.setblocking(False)
    signal.set_wakeup_fd(connection.fileno())  # a handler in Python would miss a signal that comes just before the wait
    signal.signal(signal.SIGTERM, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    with contextlib.suppress(OSError):
        select.select([connection], [], [])
        status = int(connection.recv(16) or 1)
        if status == -signal.SIGKILL:  # as when memory runs out, which the caller should be able to report
            signal.raise_signal(signal.SIGKILL)
        sys.exit(status if status >= 0 else 128 - status)
    sys.exit(1)


def _serve(modules: list[str]) -> socket.socket:
    """Accept connections forever. Returns only in a forked supervisor, with the connection to its proxy."""
    from fl.system.processes import liveness  # not at the top: the proxy cannot import ``fl``

    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
        os.fchmod(listening.fileno(), 0o600)
        with _address() as address:
            with contextlib.suppress(FileNotFoundError):
                os.remove(address)
            listening.bind(address)
        listening.listen(socket.SOMAXCONN)
        gc.disable()
        for name in modules:
            with contextlib.suppress(Exception):  # a program that needs the module reports the error
                importlib.import_module(name)
        skip_torch_finalizers()
        gc.freeze()
        gc.enable()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the supervisors
        while True:
            liveness.beat("fork server")
            if not select.select([listening], [], [], liveness.interval_s())[0]:
                continue
            connection, _ = listening.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()


def _supervise(connection: socket.socket) -> list[str]:
    """Fork the program and report its exit status. Returns only in the program, with its command."""
    request, streams, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 3)
    argv, environment, directory, group = json.loads(request)
    with contextlib.suppress(PermissionError):  # a proxy of another session; the program still ends with it
        os.setpgid(0, group)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    if (pid := os.fork()) == 0:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        connection.close()
        return list(argv)
    threading.Thread(target=_pass_signals, args=(connection, pid)).start()
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with contextlib.suppress(OSError):
        connection.send(b"%d" % status)
    os._exit(0)


def _pass_signals(connection: socket.socket, pid: int) -> None:
    with contextlib.suppress(OSError):
        while connection.recv(1):
            # If the whole group got the signal, so did the program, and a second one would interrupt its cleanup.
            if signal.sigtimedwait([signal.SIGTERM], _GROUP_SIGNAL_S) is None:
                os.kill(pid, signal.SIGTERM)
    with contextlib.suppress(OSError):
        os.kill(pid, signal.SIGKILL)


def _run(argv: list[str]) -> None:
    sys.argv = argv[2:] if argv[1:2] == ["-P"] else argv
    if is_module := sys.argv[0] == "-m":
        del sys.argv[0]
    with contextlib.suppress(OSError), open("/proc/self/comm", "wb") as name:
        name.write(os.fsencode(sys.argv[0].rpartition("/")[2]))
    from fl.system.machine.random_state import reseed  # not at the top: the proxy cannot import ``fl``

    reseed()
    if is_module:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(sys.argv[0], run_name="__main__")


def _run_server(modules: list[str]) -> None:
    inherited = set(os.environ)
    connection = _serve(modules)
    set_by_imports = {name: value for name, value in os.environ.items() if name not in inherited}
    argv = _supervise(connection)
    for name, value in set_by_imports.items():  # such as Flower's GRPC_VERBOSITY
        os.environ.setdefault(name, value)
    _run(argv)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        _run_server([*sys.argv[2:], *os.environ.get(MODULES_ENV_VAR, "").split()])
    else:
        _run_proxy(sys.argv[2:])
