"""Runs a script as ``__main__``: ``python fedfleet_launcher.py [--torchrun RANKS PORT] SCRIPT ARGUMENT…``.

The launcher also seeds the libraries when they are imported, sends an uncaught exception to the site, and leaves a
watchdog that ends the script's session when the site closes the connection, or is gone.

With ``--parent CONTROL LIFELINE SCRIPT``, it first imports the script's libraries, and then forks a launcher for each
order on the descriptor ``CONTROL``. It ends when the other end of ``LIFELINE`` closes.
"""

from __future__ import annotations

import atexit
import contextlib
import importlib.util
import os
import random
import signal
import socket
import sys
import traceback
import types
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING, Any, Callable

if TYPE_CHECKING:
    from fl.tasks.script.supplied.fedfleet_site import api, connection, refusals, seeds, sessions
else:
    from fedfleet_site import api, connection, refusals, seeds, sessions  # first, so that the script gets no other copy

MAX_FRAMES = 100
MAX_TEXT_CHARS = 20_000

_SEEDERS: dict[str, Callable[[Any], object]] = {
    "numpy.random": lambda module: module.seed(0),
    "torch": lambda module: module.manual_seed(0),
    "tensorflow": lambda module: module.random.set_seed(int(os.environ[api.PIPELINE_SEED_VARIABLE])),
}


class _Seeder:
    """An entry of ``sys.meta_path``, so that an unseeded split or model is the same in every process."""

    def __init__(self) -> None:
        self._is_searching = False

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name not in _SEEDERS or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        loader: Any = spec and spec.loader
        if loader is None:
            return spec
        execute = loader.exec_module

        def execute_and_seed(module: types.ModuleType) -> None:
            del loader.exec_module
            execute(module)
            _SEEDERS[name](module)
            seeds.seed_import(name)

        loader.exec_module = execute_and_seed
        return spec


def _start_watchdog(site: socket.socket, *unused: socket.socket) -> None:
    if os.fork():
        return
    for other in unused:
        other.close()
    os.setpgid(0, 0)  # so that it survives the site's kill of the script's group
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with contextlib.suppress(OSError):
        site.recv(1)  # the site never writes to this connection
    sessions.kill_others()
    os._exit(0)


def _describe(err: BaseException) -> dict[str, Any]:
    frames = traceback.extract_tb(err.__traceback__)[-MAX_FRAMES:]
    is_usage_error = isinstance(err, api.UsageError)
    places = [[frame.filename, frame.lineno or 0, frame.name] for frame in frames if frame.filename != __file__]
    if isinstance(err, SyntaxError) and err.filename:
        places.append([err.filename, err.lineno or 0, "<module>"])
    filename = getattr(err, "filename", None) if isinstance(err, OSError) else None
    return {
        "kind": "error",
        "classes": [cls.__name__ for cls in type(err).__mro__],
        "text": str(err)[-MAX_TEXT_CHARS:],
        "frames": places,
        "module": getattr(err, "name", None) if isinstance(err, ImportError) else None,
        "filename": os.path.abspath(filename) if isinstance(filename, str) else None,
        "problem": getattr(err, "problem", None) if is_usage_error else None,
        "refusal": refusals.key_of(err),
    }


def _prepare_imports(path: str) -> None:
    """Set up all that the script's first import can depend on."""
    sys.path[0] = os.path.dirname(os.path.abspath(path))
    sys.meta_path.insert(0, _Seeder())
    random.seed(0)
    sys.modules["fedfleet_launcher"] = sys.modules["__main__"]
    sys.modules["__main__"] = types.ModuleType("__main__")


def _serve_forks() -> None:
    """Be the parent of several scripts. Return only in a fork, with the command line of its script."""
    if TYPE_CHECKING:
        from fl.tasks.script.supplied.fedfleet_site import forking
    else:
        from fedfleet_site import forking

    control, lifeline = (socket.socket(fileno=int(descriptor)) for descriptor in sys.argv[2:4])
    del sys.argv[1:4]
    with lifeline:
        _start_watchdog(lifeline, control)
    control.setblocking(True)
    _prepare_imports(sys.argv[1])
    forking.serve(control)


def _run_script(path: str) -> None:
    path = os.path.abspath(path)
    with open(path, "rb") as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    module = sys.modules["__main__"]
    module.__file__ = path
    exec(code, vars(module))  # noqa: S102


def _run_ranks(allowed: str, port: str, *arguments: str) -> None:
    """Have torchrun start a launcher for each rank. If 0 ranks are allowed, there is one for each GPU."""
    import torch
    from torch.distributed import run

    num_gpus = torch.cuda.device_count()
    size = min(int(allowed), num_gpus or int(allowed)) or max(1, num_gpus)
    # Without a rendezvous, torchrun needs no host name, which a pod or a laptop may be unable to resolve.
    options = ["--nnodes=1", f"--nproc_per_node={size}", "--master_addr=127.0.0.1", f"--master_port={port}"]
    main: Any = run.main
    # Without "--", torchrun would take an option of the script for an abbreviation of its own.
    main([*options, "--no_python", "--", sys.executable, __file__, *arguments])


def _main() -> None:
    refusals.explain_network_errors()
    is_fork = sys.argv[1] == "--parent"
    if is_fork:
        _serve_forks()
    site = connection.Connection()
    site.send({"kind": "launcher"})
    _start_watchdog(site.socket)
    del sys.argv[0]
    try:
        if sys.argv[0] == "--torchrun":
            _run_ranks(*sys.argv[1:])
            return
        if not is_fork:
            _prepare_imports(sys.argv[0])
        _run_script(sys.argv[0])
    except connection.Ended:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(0)  # without waiting for the script's threads, or for its libraries to unload
    except Exception as err:
        traceback.print_exc()
        sys.stdout.flush()
        sys.stderr.flush()
        site.send(_describe(err))
        sys.exit(1)


if __name__ == "__main__":
    _main()
