"""One worker: a forked process, and the thread of the training process that receives its batches."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import traceback
import warnings
from collections.abc import Callable
from concurrent import futures

from fl.system.current_task import task_progress
from fl.system.current_task.task_process import LOADER_NAME
from fl.system.machine import cgroup, forks, portable
from fl.tasks.runtime import memory
from fl.tasks.trainer.workers import hazards, transport
from fl.tasks.trainer.workers.hazards import Obstacle, WorkerError
from fl.tasks.trainer.workers.reader import BatchReply, BatchRequest, WorkerReader

POLL_S = 0.25
MAX_ASLEEP_S = 30.0
MAX_WAIT_S = 600.0
"""Without a ``timeout``, a worker is stuck after so long without running at all, or without sending its batch."""

_DEFERRED_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}


class WorkerProcess:
    """A worker, which must be closed. With ``pin_memory``, its batches arrive in the current GPU's pinned memory."""

    def __init__(self, *, pin_memory: bool) -> None:
        import torch

        self._pid = 0
        self._gpu = torch.cuda.current_device() if pin_memory else None
        self._thread = futures.ThreadPoolExecutor(1, LOADER_NAME)
        self._connection, self._child_end = socket.socketpair()
        self._connection.settimeout(None)  # whatever default the task has set
        self._child_end.settimeout(None)

    def start(self, create_reader: Callable[[], WorkerReader]) -> None:
        """Fork. Unlike ``multiprocessing``, this also works in a daemonic process."""
        parent = os.getpid()
        _flush_output()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFERRED_SIGNALS)  # a handler must not unwind the child
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # about threads; ``result`` detects a deadlock
                self._pid = forks.fork()
            if self._pid == 0:
                try:
                    _serve(self._child_end, parent, create_reader)
                finally:
                    os._exit(0)
        finally:
            self._child_end.close()
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def submit(self, request: BatchRequest) -> futures.Future[BatchReply]:
        """Queue a batch."""
        try:
            return self._thread.submit(self._exchange, request)
        except RuntimeError as err:  # the limit on processes counts threads too
            raise WorkerError(Obstacle.NO_FORK, str(err)) from None

    def result(self, future: futures.Future[BatchReply], timeout_s: float) -> BatchReply:
        """Wait for a batch, or raise ``WorkerError``. Polls are counted, so that a suspended task does not time out."""
        waited_s = asleep_s = 0.0
        activity = None
        watch = forks.DeadlockWatch(POLL_S)
        while not futures.wait([future], POLL_S).done:
            if not timeout_s and watch.poll([self._pid]) and forks.library_threads():
                forks.record_deadlock()  # so that later rounds do not wait again
                raise WorkerError(Obstacle.THREADS)
            previous = activity
            activity = self._activity()
            waited_s += POLL_S
            asleep_s = asleep_s + POLL_S if activity == previous else 0.0
            if waited_s >= (timeout_s or MAX_WAIT_S) or asleep_s >= (timeout_s or MAX_ASLEEP_S):
                raise WorkerError(Obstacle.STUCK, f"no batch for {waited_s:g} s; the DataLoader's timeout sets that")
        return future.result()

    def kill(self) -> None:
        """End the process, without waiting."""
        if self._pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)

    def close(self) -> None:
        """Wait for the killed process and for the thread."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)  # a child of the worker may hold the other end
        self._thread.shutdown(cancel_futures=True)
        self._connection.close()
        if self._pid:
            with contextlib.suppress(ChildProcessError):  # the task ignores SIGCHLD
                os.waitpid(self._pid, 0)

    def _exchange(self, request: BatchRequest) -> BatchReply:
        import torch

        try:
            if self._gpu is not None:  # a new thread starts on GPU 0, and pinning memory would create a context there
                torch.cuda.set_device(self._gpu)
            transport.send(self._connection, transport.encode(request))
            reply: BatchReply | WorkerError = transport.receive(self._connection, pin_memory=self._gpu is not None)
        except (EOFError, OSError):
            raise WorkerError(Obstacle.DIED) from None
        except Exception as err:  # pickle calls the code of the batch's classes
            self._connection.shutdown(socket.SHUT_RDWR)  # the rest of the reply is not the next one
            raise _as_worker_error(err, Obstacle.UNSENDABLE) from None
        if isinstance(reply, WorkerError):
            raise reply
        return reply

    def _activity(self) -> object:
        """Return a value that changes whenever the worker's main thread runs."""
        thread = portable.process_directory(self._pid) / "task" / str(self._pid)
        cpu_ticks = cgroup.read(thread / "stat").rpartition(")")[2].split()[11:13]
        return cpu_ticks, cgroup.read_counters(thread / "status").get("voluntary_ctxt_switches")


def _serve(connection: socket.socket, parent: int, create_reader: Callable[[], WorkerReader]) -> None:
    portable.die_with_parent()
    if os.getppid() != parent:
        return
    try:
        _become_worker(connection)
        reader = create_reader()
        while True:
            parts = reader.answer(transport.receive(connection))
            _flush_output()
            transport.send(connection, parts)
            del parts
    except Exception as err:  # a user's dataset may raise anything
        failure = _as_worker_error(err, Obstacle.ERROR)
    while True:  # exiting could look like a crash
        transport.send(connection, transport.encode(failure))
        transport.receive(connection)


def _become_worker(connection: socket.socket) -> None:
    import torch

    portable.set_process_name(LOADER_NAME)
    with contextlib.suppress(OSError):
        (portable.process_directory() / "oom_score_adj").write_text("1000", encoding="utf-8")
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _DEFERRED_SIGNALS)
    torch.set_num_threads(1)  # OpenMP's threads have not survived the fork
    task_progress.receivers.clear()
    hazards.detach_descriptors([connection.fileno()])


def _as_worker_error(err: Exception, otherwise: Obstacle) -> WorkerError:
    if isinstance(err, WorkerError):
        return err
    obstacle = Obstacle.DIED if memory.is_out_of_memory(err) else otherwise
    return WorkerError(obstacle, "".join(traceback.format_exception(err)))


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()
