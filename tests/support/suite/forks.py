"""Start fedfleet's programs as forks of a process that has already imported their modules.

Imports are most of a federation's CPU time. ``install`` replaces ``subprocess.Popen``, in the tests and in every forked
program. A command that ``PROGRAMS`` lists is forked from ``fl.system.processes.fork_server``; any other starts as
usual. A fork has its own PID, command line, environment, streams, limits, process group and exit status, and receives
real signals. It differs from a cold start in five ways: its modules are loaded, its parent is not the caller, it shares
its hash seed with other forks, it counts the seeds of runs instead of drawing them, and it does not free its objects at
exit. A test that depends on one of these has the marker ``cold``.

As a script, this file is the fork server. It may run in another environment, so it imports nothing from ``tests``.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import dataclasses
import fcntl
import hashlib
import inspect
import itertools
import json
import os
import pkgutil
import re
import resource
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

_TORCH = (
    "torch torch._dynamo fl.tasks.* fl.tasks.data.* fl.tasks.export.* fl.tasks.per_example.* fl.tasks.registry.* "
    "fl.tasks.trainer.* fl.tasks.weights.*"
)
_COMMANDS = (
    "fl.commands.* server.commands.*.* edge.commands.* server.client.* server.local.* edge.site "
    "edge.enrolment.identity fl.flower.wire.control alembic httpcore"
)
_ENGINE = "fl.workflows.* fl.aggregation.* fl.strategies.* fl.analyses.* fl.report.*.*"
_RUNNER = (
    "edge.runner.executors.warm.* edge.runner.runner fl.flower.client_app fl.flower.wire.bundles fl.worker.* httpcore"
)
_UVICORN = "uvloop uvicorn.protocols.http.auto uvicorn.protocols.websockets.auto anyio._backends._asyncio httpcore"
_SUPERLINK = "flwr.supercore.routers.runtime flwr.superlink.routers.control flwr.superlink.routers.fleet.router"
_GATEWAY = "server.commands.centre.* server.gateway.process server.gateway.* fl.flower.wire.control httpcore"
_CONTROL_PLANE = f"server.control_plane.* server.api.* server.web.* alembic {_UVICORN} {_ENGINE}"
PROGRAMS = {
    r"fl server gateway": _GATEWAY,
    r"fl (sim|demo|task|model|example) ": f"{_COMMANDS} {_ENGINE} {_TORCH} simulations.commands.* sklearn.datasets",
    r"fl (?!fleet)": f"{_COMMANDS} {_ENGINE} server.actions.* server.views.*.* sklearn.datasets",
    r"edge\.link": f"edge.link.process {_UVICORN}",
    r"edge\.runner(\.pod_agent| .*--preload torch)": f"{_RUNNER} edge.runner.executors.pods.agent {_TORCH}",
    r"edge\.runner": _RUNNER,
    r"server\.control_plane": _CONTROL_PLANE,
    r"server\.flower\.task_leases": f"fl.flower.wire.superlink {_SUPERLINK} {_UVICORN}",
    r"flower-supernode|flwr-clientapp": f"flwr.supernode.cli flwr.supercore.routers.runtime {_UVICORN}",
    r"flower-superexec|fl\.flower\.wire\.executor": "flwr.supercore.cli httpcore",
    r"flwr ": "flwr.cli.app",
    r"fork_server\.py serve$": (
        f"{_RUNNER} {_TORCH} {_SUPERLINK} {_GATEWAY} {_CONTROL_PLANE} edge.commands.* edge.link.process"
    ),
    r"fork_server\.py serve fl": f"fl.flower.serverapp_process fl.flower.server_app httpcore {_ENGINE} {_TORCH}",
}
"""The modules to preload, by the start of the command. ``package.*`` includes its modules; ``.*.*``, theirs too."""
IDLE_S = 600.0
"""A server that is unused for this long exits. Each holds up to 400 MiB, and a whole CI run starts about sixty."""

_READ_ON_IMPORT = re.compile(r"PYTHON(?!UNBUFFERED)|GRPC_|LD_|LC_|LANG$|TZ$|CUDA_|FLWR_LOG_LEVEL|\w+_NUM_THREADS")
"""Environment variables that a fork cannot change. Each combination of their values has its own server."""
_LATE_HOOK = "SITECUSTOMIZE_AFTER_FORK"
"""Set if the ``sitecustomize`` on ``PYTHONPATH`` also works after the imports. Any other needs a cold start."""
_ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
_LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS, resource.RLIMIT_CORE)
_PR_SET_MM, _PR_SET_MM_MAP = 35, 14
_ColdPopen: Any = subprocess.Popen
_EXECUTE_CHILD = inspect.signature(_ColdPopen._execute_child)


@dataclasses.dataclass
class Servers:
    """The fork servers of one pytest run, which start on first use."""

    directory: str
    """Holds their sockets and logs."""
    group: int
    """Their process group."""
    context: str
    """The value of ``context()`` in them. A caller in another context starts its programs cold."""
    cgroup: str = ""
    """The cgroup that forks join, while CPU time is recorded."""
    enabled: bool = True


def context() -> str:
    """Identify what a child inherits and a fork cannot adopt: the session, the user and the namespaces."""
    namespaces = [os.stat(f"/proc/thread-self/ns/{name}").st_ino for name in ("net", "mnt", "pid", "user")]
    return str([os.getsid(0), os.geteuid(), *namespaces])


def install(servers: Servers) -> None:
    """Make ``subprocess`` use these servers."""
    Popen.servers = servers
    subprocess.Popen = Popen  # type: ignore[misc]


def count_seeds(assign: Callable[[object, str, object], None] = setattr) -> None:
    """Make this process's centre give its runs the seeds 1, 2, 3 and so on, so that no test depends on chance."""
    if seeds := sys.modules.get("server.actions.seeds"):
        assign(seeds, "draw", itertools.count(1).__next__)


class Popen(_ColdPopen):  # type: ignore[misc]
    """Overrides the private methods with which CPython 3.11 to 3.13 start a child and wait for it."""

    servers: Servers
    _supervisor: socket.socket | None = None

    def _execute_child(self, *arguments: Any) -> None:
        given = _EXECUTE_CHILD.bind(self, *arguments).arguments
        self._supervisor = _request_fork(self.servers, given)
        if self._supervisor is None:
            super()._execute_child(*arguments)
            return
        self.pid = int(self._supervisor.recv(16))
        self._close_pipe_fds(*(given[f"{pipe}{end}"] for pipe in ("p2c", "c2p", "err") for end in ("read", "write")))

    def _try_wait(self, flags: int) -> Any:
        if self._supervisor is None:
            return super()._try_wait(flags)
        waiting = select.poll()
        waiting.register(self._supervisor, select.POLLIN)
        if not waiting.poll(0 if flags & os.WNOHANG else None):
            return 0, 0
        with self._supervisor:
            return self.pid, int(self._supervisor.recv(16) or signal.SIGKILL)

    def _internal_poll(self, **options: Any) -> Any:
        if self._supervisor is None:
            return super()._internal_poll(**options)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._wait(0)
        return self.returncode


def _request_fork(servers: Servers, given: dict[str, Any]) -> socket.socket | None:
    """Return the connection to the supervisor of a new fork, or ``None`` if the command must start cold."""
    unsupported = ("executable", "preexec_fn", "pass_fds", "shell", "uid", "gid", "gids", "start_new_session")
    if not servers.enabled or any(given[name] for name in unsupported) or not isinstance(given["args"], list | tuple):
        return None
    env = {name: os.fsdecode(value) for name, value in (os.environ if given["env"] is None else given["env"]).items()}
    argv = _with_interpreter([os.fsdecode(word) for word in given["args"]], env)
    name, *rest = [word for word in argv[1:] if word not in ("-P", "-m")] or [""]
    command = " ".join([os.path.basename(name).removesuffix(".cli"), *rest])
    modules = next((modules for start, modules in PROGRAMS.items() if re.match(start, command)), None)
    if modules is None or context() != servers.context:
        return None
    # The runner sets these variables itself before its imports.
    connection = _connect(servers, argv[0], modules, env | _ONE_THREAD if name.startswith("edge.runner") else env)
    if connection is not None:
        request = {
            "argv": argv,
            "env": env,
            "cwd": os.path.abspath(given["cwd"] or "."),
            "group": os.getpgrp() if given["process_group"] < 0 else given["process_group"],
            "umask": given["umask"] if given["umask"] >= 0 else _umask(),
            "limits": [resource.getrlimit(limit) for limit in _LIMITS],
            "ignored": [
                number for number in (signal.SIGINT, signal.SIGHUP) if signal.getsignal(number) == signal.SIG_IGN
            ],
            "servers": dataclasses.asdict(servers),
        }
        streams = [
            given[name] if given[name] >= 0 else fd for fd, name in enumerate(("p2cread", "c2pwrite", "errwrite"))
        ]
        socket.send_fds(connection, [json.dumps(request).encode()], streams)
    return connection


def _umask() -> int:
    return int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)


def _with_interpreter(argv: list[str], env: dict[str, str]) -> list[str]:
    """Return the command with its Python interpreter first, or an empty list if it is another kind of program."""
    program = shutil.which(argv[0], path=env.get("PATH")) or ""
    if os.path.basename(program).startswith("python"):
        return [program, *argv[1:]]
    with contextlib.suppress(OSError), open(program, "rb") as file:
        if shebang := re.fullmatch(rb"#!(\S+/python[\d.]*)\n", file.readline(512)):
            return [os.fsdecode(shebang[1]), program, *argv[1:]]
    return []


def _connect(servers: Servers, python: str, modules: str, env: dict[str, str]) -> socket.socket | None:
    """Connect to a server, which is started if needed. Returns ``None`` if it cannot run, as in an old release."""
    fixed = {name: value for name, value in sorted(env.items()) if _READ_ON_IMPORT.match(name)}
    hooks = [f"{folder}/sitecustomize.py" for folder in env.get("PYTHONPATH", "").split(os.pathsep)]
    if any(map(os.path.exists, hooks)) and _LATE_HOOK not in env:
        return None
    fixed.pop("PYTHONPATH", None)
    path = Path(servers.directory, hashlib.sha256(repr((python, modules, fixed)).encode()).hexdigest()[:16])
    with path.with_suffix(".lock").open("a") as lock, path.with_suffix(".log").open("a") as log:
        fcntl.flock(lock, fcntl.LOCK_EX)
        server = None
        if not path.exists() and not os.fstat(log.fileno()).st_size:
            fixed |= {
                "FEDFLEET_FORK_SOCKET": str(path),
                "FLWR_TELEMETRY_ENABLED": "0",
                "FLWR_DISABLE_UPDATE_CHECK": "1",
            }
            fixed |= {name: env[name] for name in ("PATH", "OMP_WAIT_POLICY", "OPENBLAS_THREAD_TIMEOUT") if name in env}
            argv = [python, "-u", "-P", __file__]  # the modules are not arguments, so no test finds it by their names
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "process_group": servers.group}
            fixed |= {"PRELOAD": modules, "IDLE_S": str(IDLE_S)}
            server = _ColdPopen(argv, env=fixed, cwd=servers.directory, **options)
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        while (failed := connection.connect_ex(str(path))) and server and server.poll() is None:
            time.sleep(0.02)
        os.utime(lock.fileno())  # for ``_exit_if_idle``
    if failed:
        connection.close()
        return None
    return connection


def _show_in_proc(argv: list[str], env: dict[str, str]) -> None:
    """Set ``/proc/self/cmdline`` and ``environ``, by which tests find processes. See ``PR_SET_MM_MAP(2const)``."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.malloc.restype = libc.sbrk.restype = ctypes.c_void_p
    bounds = []
    for words in (argv, [f"{name}={value}" for name, value in env.items()]):
        text = b"".join(os.fsencode(word) + b"\0" for word in words)
        start = ctypes.memmove(libc.malloc(len(text)), text, len(text))
        bounds += [start, start + len(text)]
    stat = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), start=3))
    *segments, stack = (int(stat[field]) for field in (26, 27, 45, 46, 47, 28))
    layout = struct.pack("12QIi", *segments, libc.sbrk(ctypes.c_long(0)), stack, *bounds, 0, 0, -1)
    if libc.prctl(_PR_SET_MM, ctypes.c_long(_PR_SET_MM_MAP), layout, ctypes.c_long(len(layout)), ctypes.c_long(0)):
        raise OSError(ctypes.get_errno(), "the kernel does not allow PR_SET_MM_MAP")


def _adopt(request: dict[str, Any], streams: list[int]) -> None:
    """Give this fork what it would have inherited from the caller."""
    servers = Servers(**request["servers"])
    install(servers)
    if servers.cgroup:
        Path(servers.cgroup, "cgroup.procs").write_text("0")
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.setpgid(0, request["group"])
    os.chdir(request["cwd"])
    os.umask(request["umask"])
    os.environ.clear()
    os.environ.update(request["env"])
    for limit, values in zip(_LIMITS, request["limits"], strict=True):
        resource.setrlimit(limit, values)
    for number, default in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
        signal.signal(number, signal.SIG_IGN if number in request["ignored"] else default)
    _show_in_proc(request["argv"], request["env"])


def _reset_interpreter(argv: list[str]) -> None:
    """Repeat what Python and the preloaded modules derived from the server's streams and environment."""
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    if not os.environ.get("PYTHONUNBUFFERED"):
        sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.path[:0] = [os.path.abspath(folder) for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder]
    if argv[1] != "-P":
        sys.path.insert(0, os.getcwd() if argv[1] == "-m" else os.path.dirname(argv[1]))
    if _LATE_HOOK in os.environ:
        sys.orig_argv = argv
        sys.modules.pop("sitecustomize", None)
        __import__("sitecustomize")
    if tempfile := sys.modules.get("tempfile"):
        vars(tempfile)["tempdir"] = None
    if store := sys.modules.get("flwr.supercore.credential_store.file_credential_store"):
        vars(store)["CREDENTIAL_FILE_PATH"] = store.get_flwr_home() / store.CREDENTIAL_FILE_PATH.name
    if console := sys.modules.get("fl.console"):
        for stream in (console.out, console.err):
            stream.__init__(stderr=stream.stderr, highlight=stream._highlight, emoji=stream._emoji)


def _expand(name: str) -> list[str]:
    package = name.removesuffix(".*")
    if package == name:
        return [name]
    if package.endswith(".*"):
        return [module for child in _expand(package) for module in (child, *_expand(f"{child}.*"))]
    folder = Path(sys.modules["fl"].__path__[0]).parent.joinpath(*package.split("."))
    return [f"{package}.{found.name}" for found in pkgutil.iter_modules([str(folder)]) if found.name != "__main__"]


def _exit_if_idle(*_: object) -> None:
    """End this server if it has no forks and no recent caller. The next caller then starts another."""
    path, idle_s = Path(os.environ["FEDFLEET_FORK_SOCKET"]), float(os.environ["IDLE_S"])
    signal.setitimer(signal.ITIMER_REAL, idle_s / 10)
    with contextlib.suppress(ChildProcessError):
        os.waitpid(-1, os.WNOHANG)
        return
    with contextlib.suppress(OSError), path.with_suffix(".lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if time.time() - os.fstat(lock.fileno()).st_mtime > idle_s:
            os.truncate(path.with_suffix(".log"), 0)
            path.unlink()
            os._exit(0)


def _serve() -> None:
    from fl.system.processes import fork_server

    def run_in_place(_: str, argv: list[str]) -> None:
        if fork_server.__file__ in argv:  # a proxy, whose command follows "as"
            argv = argv[argv.index("as") + 1 :]
        _show_in_proc(argv, dict(os.environ))
        fork_server._run(argv)
        sys.exit()

    _show_in_proc(sys.orig_argv, {})  # fails before any caller depends on it
    signal.signal(signal.SIGALRM, _exit_if_idle)
    signal.setitimer(signal.ITIMER_REAL, float(os.environ["IDLE_S"]))  # a fork does not inherit the timer
    connection = fork_server._serve([module for name in os.environ["PRELOAD"].split() for module in _expand(name)])
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    message, streams, _, _ = socket.recv_fds(connection, fork_server.MAX_REQUEST_BYTES, 3)
    request = json.loads(message)
    if pid := os.fork():
        for stream in streams:
            os.close(stream)
        with contextlib.suppress(OSError):
            connection.send(b"%d" % os.waitpid(pid, 0)[1])
        os._exit(0)
    with connection:
        try:
            _adopt(request, streams)
        finally:
            connection.send(b"%d" % os.getpid())
    python, *argv = request["argv"]
    _reset_interpreter(request["argv"])
    count_seeds()
    if "server.flower.task_leases" in argv:  # it executes SuperLink, whose modules are loaded
        os.execv = run_in_place  # type: ignore[assignment]
    fork_server._run([python, *argv] if argv[0] == "-P" else [python, "-P", *argv])


def _main() -> None:
    status: object = "unknown"

    @atexit.register  # first, so that it runs after the program's threads and all other exit handlers
    def exit_without_freeing() -> None:
        """Freeing the modules copies most of the server's memory, which costs more than a short command."""
        if not isinstance(status, int):
            return
        with contextlib.suppress(OSError, ValueError):  # Python then reports the stream's error as usual
            sys.stdout.flush()
            sys.stderr.flush()
            ctypes.CDLL(None).fflush(None)
            os._exit(status)

    try:
        _serve()
    except SystemExit as stop:
        status = 0 if stop.code is None else stop.code
        raise
    status = 0


if __name__ == "__main__":
    _main()
