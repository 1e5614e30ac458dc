"""Worker processes of the simulator: every process that it starts is a ``WorkerProcess``.

A worker reseeds the global random generators, ignores Ctrl-C (the parent decides what an interrupt stops) and exits
when the parent's end of its pipe closes, which also happens when the parent is killed. Callers do the scheduling.
"""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import signal
import sys
import warnings
import weakref
from collections.abc import Callable
from multiprocessing import reduction
from multiprocessing.connection import Connection
from typing import Any, TypeVar

from fl.system.machine import forks, random_state

T = TypeVar("T")
Target = Callable[[Connection], None]

_EXIT_GRACE_S = 2.0
"""Time for a child to flush its output. It may never exit, because Python waits for the threads that it has started."""

_open_pipes: weakref.WeakSet[Connection] = weakref.WeakSet()
"""This process's pipe ends. A fork closes its copies, because they would hide this process's exit from the peers."""


FORK_IS_UNSAFE = "macOS does not support forking a process that has used its system libraries"


def is_fork_safe() -> bool:
    """Whether a child that is forked now may use torch and the user's libraries."""
    return not fork_obstacle()


def fork_obstacle() -> str:
    """Return why ``is_fork_safe`` is false. On macOS, Accelerate and the Objective-C runtime can crash in a fork."""
    return FORK_IS_UNSAFE if sys.platform == "darwin" else forks.obstacle()


class WorkerProcess:
    """A child process and the parent's end of a duplex pipe to it.

    Args:
        target: Runs in the child with the other end of the pipe.
        spawn: Start a new interpreter instead of forking; ``target`` must then be picklable.
        daemon: As in ``multiprocessing``: a daemon is terminated when the parent exits, and cannot start workers.
    """

    def __init__(self, target: Target, *, spawn: bool = False, daemon: bool = False) -> None:
        self.pipe, child_pipe = multiprocessing.Pipe()
        _open_pipes.add(self.pipe)
        context = multiprocessing.get_context("spawn") if spawn else multiprocessing.get_context("fork")
        self.process = context.Process(target=_main, args=(target, child_pipe), daemon=daemon)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # until the child can ignore it
        try:
            with child_pipe, warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # about our threads, which the child does not use
                self.process.start()
        finally:
            try:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            except KeyboardInterrupt:  # the caller never gets this object, so it cannot stop the child
                self.stop()
                raise
        assert self.process.pid
        self.pid = self.process.pid

    def receive(self) -> Any:
        """Wait for the child's next message. Raise ``EOFError`` if it has died or is deadlocked."""
        watch = forks.DeadlockWatch()
        while not self.pipe.poll(forks.POLL_S):
            if watch.poll([self.pid]):
                forks.record_deadlock()
                raise EOFError(forks.DEADLOCKED)
        return self.pipe.recv()

    def stop(self, grace_s: float | None = 0) -> str:
        """Close the pipe, wait up to ``grace_s`` (``None``: without limit) for the child to exit, then kill it.

        Returns:
            The signal that ended it or its exit status, such as ``SIGKILL`` or ``status 1``.
        """
        self.pipe.close()
        self.process.join(grace_s)
        self.process.kill()
        self.process.join()
        code = self.process.exitcode or 0
        return signal.Signals(-code).name if code < 0 else f"status {code}"


def _main(target: Target, pipe: Connection) -> None:
    gc.freeze()  # for the reasons in ``fl.system.machine.forks.fork``
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    for inherited in list(_open_pipes):
        inherited.close()
    _open_pipes.add(pipe)
    random_state.reseed()
    with contextlib.suppress(EOFError, BrokenPipeError, ConnectionResetError):  # the parent closed the pipe
        target(pipe)


def run_in_child(function: Callable[[], T]) -> T:
    """Call a function in a fork, so that its imports, threads and GPU context stay out of this process.

    Raises:
        EOFError: If the child died or deadlocked. An exception of the function is raised as it is.
    """

    def call(pipe: Connection) -> None:
        try:
            pipe.send((function(), None))
        except Exception as err:
            pipe.send((None, err))

    child = WorkerProcess(call)
    try:
        outcome: tuple[T, Exception | None] = child.receive()
        child.process.join(_EXIT_GRACE_S)
    finally:
        child.stop()
    result, error = outcome
    if error is not None:
        raise error
    return result


class ForkServer:
    """Forks workers from a snapshot of this process, taken when the server is created.

    A replacement for a dead worker therefore starts like the first workers did, without the locks of threads that
    were started in between. The server kills its workers when this process exits, even in the middle of a job.

    Args:
        serve: Runs in each worker with its end of a pipe.
    """

    def __init__(self, serve: Target) -> None:
        self._server = WorkerProcess(lambda control: _serve_forks(control, serve))

    def fork(self) -> tuple[int, Connection]:
        """Start a worker, and return its process id and our end of its pipe."""
        control = self._server.pipe
        control.send(None)
        return control.recv(), Connection(reduction.recv_handle(control))

    def close(self) -> None:
        """Kill all workers and wait for them."""
        self._server.stop(None)


def _serve_forks(control: Connection, serve: Target) -> None:
    workers: list[WorkerProcess] = []
    try:
        while True:
            control.recv()
            workers = [worker for worker in workers if worker.process.is_alive()]
            workers.append(worker := WorkerProcess(serve))
            control.send(worker.pid)
            with worker.pipe:
                reduction.send_handle(control, worker.pipe.fileno(), None)
    finally:
        for worker in workers:
            worker.stop()
