"""A zygote: a process that preloads imports and then only forks children, on the runner's orders.

The base zygote has imported Flower and torch. An app's zygote is forked from it and imports the app, and each task is
forked from the app's zygote. Threads and GPU contexts do not survive a fork, so a zygote reports both. If it has any,
the runner replaces it with one that preloads only libraries, and each new task process imports the app, as under
Flower. A zygote and its children exit when the runner closes its channel. The zygote of custom code enters its run's
sandbox before it imports anything, so its tasks are confined too.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib
import os
import select
import signal
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NoReturn

from edge.runner.executors.warm import limits, process_tree, sandbox, seeds, task
from edge.runner.executors.warm.channel import Channel
from edge.runner.task import app_directory, clientapp
from fl.config import resolve_types
from fl.system.machine import random_state
from fl.system.processes import liveness
from fl.system.processes.fork_server import skip_torch_finalizers


class Zygote:
    """Serves the runner's orders until the runner closes the channel.

    Args:
        control: Channel for orders and results.
        original_threads: The original values of the thread environment variables.
        directory: The unpacked app, if this is an app's zygote.
        seeded: States of the global generators that the app seeded at import; each task starts from them.
    """

    def __init__(
        self,
        control: Channel,
        original_threads: Mapping[str, str],
        directory: Path | None = None,
        seeded: random_state.States | None = None,
    ) -> None:
        self._directory, self._seeded = directory, seeded
        self._control = control
        self._original_threads = original_threads
        self._children: dict[int, int] = {}
        """The pidfd of each child, by process id."""

    def serve(self) -> None:
        """Execute orders one at a time, and reap children."""
        limits.adopt_orphans()
        skip_torch_finalizers()
        gc.freeze()  # a collection would write to, and so copy, every page that is shared
        orders: dict[str, Callable[[dict[str, Any], list[int]], None]] = {
            "import": self._import,
            "app": self._fork_app,
            "task": self._fork_task,
            "kill": self._kill,
        }
        try:
            while True:
                if self._directory is None:  # an app's imports are bounded by its task's limits instead
                    liveness.beat("base zygote", patience=liveness.BLOCKING)
                awaited = [self._control.fileno(), *self._children.values()]
                ready, _, _ = select.select(awaited, [], [], liveness.interval_s())
                for pid in [pid for pid, ended in self._children.items() if ended in ready]:
                    self._reap(pid)
                if self._control.fileno() in ready:
                    order = self._control.receive()
                    if order is None:
                        return
                    orders[order[0]["do"]](*order)
        except (BrokenPipeError, ConnectionResetError):
            return
        finally:
            for pid in self._children:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self._children.clear()  # so that they are awaited, after which their descendants are orphans too
            self._kill_orphans()

    def watch(self, pid: int) -> None:
        """Register a child process."""
        self._children[pid] = limits.pidfd_open(pid)

    def _import(self, order: dict[str, Any], _: list[int]) -> None:
        gc.disable()  # imports make many objects and little garbage
        found = _preload(order["modules"], self._directory)
        resolve_types()
        skip_torch_finalizers()
        gc.freeze()
        gc.enable()
        self._control.send({"imported": True} | found)

    def _fork_app(self, order: dict[str, Any], files: list[int]) -> None:
        self._fork(functools.partial(_app_main, order, files[0], self._original_threads), files)

    def _fork_task(self, order: dict[str, Any], files: list[int]) -> None:
        pid = self._fork(functools.partial(_task_main, order, files[0], self._original_threads, self._seeded), files)
        self._control.send({"started": pid})

    def _kill(self, order: dict[str, Any], _: list[int]) -> None:
        if order["pid"] in self._children:
            os.kill(order["pid"], signal.SIGKILL)

    def _fork(self, target: Callable[[], None], files: Iterable[int]) -> int:
        flush()  # otherwise both processes would write the buffered output
        pid = os.fork()
        if pid == 0:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            limits.die_with_parent()
            self._control.close()
            for ended in self._children.values():
                os.close(ended)
            run_and_exit(target)
        for file in files:
            os.close(file)
        self.watch(pid)
        return pid

    def _reap(self, pid: int) -> None:
        os.close(self._children.pop(pid))
        _, status, usage = os.wait4(pid, 0)
        self._kill_orphans()
        cpu_s = usage.ru_utime + usage.ru_stime
        self._control.send({"ended": pid, "status": status, "cpu_s": cpu_s, "peak_mib": usage.ru_maxrss // 1024})

    def _kill_orphans(self) -> None:
        """Kill the orphaned descendants that this process has adopted."""
        while orphans := set(_child_pids()) - set(self._children):
            for pid in orphans:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, 0)


def fork_and_serve(target: Callable[[Channel], None], original_threads: Mapping[str, str]) -> None:
    """Fork a controlling process, and serve it as the base zygote until it exits.

    Args:
        target: The forked process's main function, which receives its end of the channel.
        original_threads: The original values of the thread environment variables.
    """
    parent_end, child_end = Channel.pair()
    flush()
    pid = os.fork()
    if pid == 0:
        limits.die_with_parent()
        parent_end.close()
        run_and_exit(functools.partial(target, child_end))
    child_end.close()
    del sys.argv[1:]  # a task may parse the arguments as its own
    zygote = Zygote(parent_end, original_threads)
    zygote.watch(pid)
    # Unwind, so that ``serve`` also kills the processes that a task has moved out of the site's process group.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    zygote.serve()


def run_and_exit(target: Callable[[], None]) -> NoReturn:
    """Run a forked process's main function and exit, skipping the exit handlers inherited from the parent."""
    status = 1
    try:
        target()
        status = 0
    except SystemExit as err:
        status = err.code if isinstance(err.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        flush()
        os._exit(status)


def flush() -> None:
    """Flush stdout and stderr."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def import_all(modules: Iterable[str]) -> list[str]:
    """Import modules, ignoring failures, which recur in the task that needs the module.

    Returns:
        The modules whose import seeded a global random generator.
    """
    seeding = []
    for name in modules:
        if name not in sys.modules:
            with seeds.watch_seeding() as seeded, contextlib.suppress(Exception):
                importlib.import_module(name)
            if seeded:
                seeding.append(name)
    return seeding


def facts(directory: Path | None) -> dict[str, Any]:
    """Return the properties that decide whether this process is safe to fork. ``directory`` is the imported app."""
    return {
        "threads": len(os.listdir("/proc/self/task")),
        "gpu": limits.holds_gpu(os.getpid()),
        "generators": random_state.module_generators(directory) if directory else [],
    }


def _preload(modules: Iterable[str], directory: Path | None) -> dict[str, Any]:
    """Import modules, and return the ``facts``. An app's zygote stops at a ``culprit`` that makes a fork unsafe."""
    for name in modules:
        if name in sys.modules:
            continue
        seeding = import_all([name])
        found = facts(None)
        if directory and (seeding or found["gpu"] or found["threads"] > 1):
            return found | {"seeding": seeding, "culprit": name}
    return facts(directory)


def _app_main(order: dict[str, Any], control: int, original_threads: Mapping[str, str]) -> None:
    channel = Channel.of(control)
    directory = Path(order["directory"])
    channel.send({"alive": os.getpid()})
    try:
        if order["sandbox"]:
            sandbox.enter(order["sandbox"], control)
        _add_packages(order["packages"])
        seeded = None
        if order["reference"] == clientapp.RUN_FILE_APP:
            app_directory.enter_project(directory.absolute())
        if order["imports_app"]:
            seeded = seeds.import_app(functools.partial(clientapp.load, order["reference"], directory))
            if order["reference"] != clientapp.RUN_FILE_APP and _uses_torch(directory):
                import_all(["torch._dynamo"])  # every torch optimiser imports this, which takes seconds
        else:
            sys.path.insert(0, str(directory.absolute()))
        channel.send({"ready": True} | _preload(["numpy.random", *order["modules"]], directory))
    except BaseException as err:
        channel.send({"ready": False, "reason": f"{type(err).__name__}: {err}"[:1000]})
        return
    Zygote(channel, original_threads, directory, seeded).serve()


def _add_packages(directory: str) -> None:
    """Make the app's packages from the wheelhouse importable, after everything that the environment provides."""
    if directory and directory not in sys.path:
        sys.path.append(directory)


def _uses_torch(directory: Path) -> bool:
    return "torch" in sys.modules and any(b"torch" in path.read_bytes() for path in directory.rglob("*.py"))


def _task_main(
    order: dict[str, Any], result: int, original_threads: Mapping[str, str], seeded: random_state.States | None
) -> None:
    if order["sandbox"]:
        sandbox.enter(order["sandbox"], result)
    if order["temporary"]:
        sandbox.use_temporary(order["temporary"])
    _add_packages(order["packages"])
    task.Task(order, Channel.of(result), seeded or {}).serve(original_threads, flush)


def _child_pids() -> list[int]:
    children_of = process_tree.reader()
    return children_of(os.getpid())
