"""The processes of data-parallel training at one site: one *rank* for each GPU, if the owner allows it.

``started`` forks the other ranks before CUDA is initialised, which a fork does not survive. All ranks then execute the
same code, up to the end of the block: each reads the data and builds the model itself. Only rank 0, the task's own
process, goes on to reply. ``fl.tasks.trainer.replica`` splits the batches and averages the gradients.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import datetime
import logging
import multiprocessing.connection
import os
import signal
import sys
import tempfile
import threading
import traceback
from collections.abc import Collection, Iterator
from typing import NoReturn

from fl.errors import TaskError
from fl.system.gpu import cuda_probe
from fl.system.machine import forks, portable
from fl.system.processes.supervision import describe_status
from fl.tasks.runtime.device import choose

log = logging.getLogger(__name__)

ALL_GPUS = 0
EXIT_WITHIN_S = 10.0
STUCK_AFTER_S, WATCH_INTERVAL_S = 60.0, 1.0
"""How long rank 0 may go on after another rank has failed. A GPU that waits for that rank in NCCL never returns."""
TIMEOUT = datetime.timedelta(hours=12)
"""For a collective operation, which may wait for rank 0's evaluation. The runner limits the task's time."""

_allowed = contextvars.ContextVar("allowed ranks", default=1)
_current: contextvars.ContextVar[Ranks | None] = contextvars.ContextVar("ranks", default=None)


class PeerLostError(Exception):
    """A collective operation has failed, because another rank has ended."""


@dataclasses.dataclass(slots=True)
class Ranks:
    """This process's place among the ranks."""

    rank: int
    size: int
    is_dismissed: bool = False

    def dismiss(self, reason: str) -> None:
        """Continue on one device, for a reason that all ranks find. Returns only in rank 0."""
        if self.rank:
            _exit(0)
        self.is_dismissed = True
        _explain(reason)


@contextlib.contextmanager
def allowed(size: int) -> Iterator[None]:
    """Apply the owner's ``data_parallel``, as a number of ranks or ``ALL_GPUS``, to the enclosed request."""
    token = _allowed.set(size)
    try:
        yield
    finally:
        _allowed.reset(token)


def allowed_size() -> int:
    """Return the number of ranks that the owner allows, or ``ALL_GPUS``."""
    return _allowed.get()


def current() -> Ranks | None:
    """Return the ranks that train together; ``None`` if this process trains alone."""
    ranks = _current.get()
    return None if ranks is None or ranks.is_dismissed else ranks


def decline(reason: str) -> None:
    """Log why a request uses one device, if the owner has allowed more."""
    if _allowed.get() != 1:
        _explain(reason)


def _explain(reason: str) -> None:
    log.warning("training on one device despite data_parallel, because %s", reason)


@contextlib.contextmanager
def started(device_name: str) -> Iterator[int]:
    """Execute the block in as many ranks as the owner allows, and yield this process's rank.

    Raises:
        TaskError: If another rank is killed. An exception in another rank is raised as it is.
    """
    if (size := _size(device_name)) == 1:
        yield 0
        return
    children: dict[multiprocessing.connection.Connection, int] = {}
    with tempfile.TemporaryFile() as rendezvous:  # it has no name, so a killed task leaves nothing behind
        path = portable.descriptor_path(rendezvous.fileno())
        try:
            rank, errors = _fork(size, children)
            try:
                with (
                    _watching(children.values()),
                    _process_group(Ranks(rank, size), choose(device_name).type, path),
                ):
                    yield rank
            except BaseException as err:
                if errors is not None:
                    _report(errors, err)
                if isinstance(err, PeerLostError):
                    raise _first_failure(children) from None
                raise
            if rank:
                _exit(0)
        finally:
            for pipe, pid in children.items():
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
                pipe.close()


def _size(device_name: str) -> int:
    if (size := _allowed.get()) == 1:
        return 1
    device = choose(device_name).type
    import torch

    if device == "cuda":
        size = min(size or sys.maxsize, max(1, cuda_probe.count_usable()))
    if size == 1:
        _explain("only one GPU is visible and usable")
    elif device != "cuda" and (size == ALL_GPUS or device != "cpu"):
        _explain(f"the device is {device}")
    elif obstacle := forks.obstacle():
        _explain(f"{obstacle}; use that library only inside the task's methods")
    elif not cuda_probe.can_train_in_fork(device):
        _explain("the task has used CUDA before its training began, or has run a backward pass")
    elif not (torch.distributed.is_available() and (device == "cpu" or torch.distributed.is_nccl_available())):
        _explain("this build of torch lacks torch.distributed or NCCL")
    else:
        log.info("training data-parallel in %d processes on %s", size, device)
        return size
    return 1


def _fork(
    size: int, children: dict[multiprocessing.connection.Connection, int]
) -> tuple[int, multiprocessing.connection.Connection | None]:
    """Fork the other ranks. Return this process's rank, and in those the pipe for an exception."""
    import torch

    parent = os.getpid()
    _flush()
    for rank in range(1, size):
        reader, writer = multiprocessing.connection.Pipe(duplex=False)
        if (pid := forks.fork()) == 0:
            children.clear()
            portable.die_with_parent()
            if os.getppid() != parent:
                _exit(1)
            torch.set_num_threads(1)  # OpenMP's threads have not survived the fork
            return rank, writer
        writer.close()
        children[reader] = pid
    return 0, None


@contextlib.contextmanager
def _watching(pids: Collection[int]) -> Iterator[None]:
    """End this process if it is still in the block ``STUCK_AFTER_S`` after one of these children has failed."""
    left = threading.Event()

    def watch() -> None:
        while pids and not left.wait(WATCH_INTERVAL_S):
            ended = (os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) for pid in pids)
            if any(it and it.si_status for it in ended) and not left.wait(STUCK_AFTER_S):
                log.error("a process of the data-parallel training has failed, and the first one is stuck; exiting")
                _exit(1)

    thread = threading.Thread(target=watch, name="fedfleet-ranks")
    thread.start()
    try:
        yield
    finally:
        left.set()
        thread.join()


@contextlib.contextmanager
def _process_group(ranks: Ranks, device: str, path: str) -> Iterator[None]:
    import torch
    from torch import distributed

    os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo")  # otherwise the ranks listen on the network
    if device == "cuda":
        torch.cuda.set_device(ranks.rank)
    store = distributed.FileStore(path, ranks.size)  # type: ignore[attr-defined]
    with collective():
        backend = "cpu:gloo,cuda:nccl" if device == "cuda" else "gloo"
        distributed.init_process_group(backend, store=store, rank=ranks.rank, world_size=ranks.size, timeout=TIMEOUT)
    token = _current.set(ranks)
    try:
        yield
        if not ranks.is_dismissed:
            with collective():  # so that no rank closes its connections while another one reads
                distributed.all_reduce(torch.zeros(1))
    finally:
        _current.reset(token)
        # NCCL could wait for a rank that has ended, and a process that holds a GPU exits after its task anyway.
        if device == "cpu" and not ranks.rank:
            _destroy_gloo_group()


def _destroy_gloo_group() -> None:
    """Destroy the group without a deadlock on torch 2.6.

    There the group's destructor holds the GIL and waits for gloo's threads, which need the GIL to free a tensor
    (pytorch/pytorch#154976). The backend's own destructor releases the GIL, so the backend must outlive the group.
    """
    import torch
    from torch import distributed

    backend = distributed.group.WORLD._get_backend(torch.device("cpu"))  # type: ignore[union-attr]
    distributed.destroy_process_group()
    del backend


@contextlib.contextmanager
def collective() -> Iterator[None]:
    """Convert the failure of a collective operation, which gloo reports at once if a rank has ended."""
    try:
        yield
    except RuntimeError as err:
        if "gloo" not in str(err).lower():
            raise
        raise PeerLostError from err


def _report(errors: multiprocessing.connection.Connection, error: BaseException) -> NoReturn:
    """End a rank other than 0, and pass its exception on unless another rank has caused it."""
    if isinstance(error, PeerLostError):
        _exit(0)
    traceback.print_exception(error)
    with contextlib.suppress(Exception):  # not every exception can be pickled
        error.add_note("".join(traceback.format_exception(error)))  # pickle drops the traceback and the cause
        errors.send(error)
    _exit(1)


def _first_failure(children: dict[multiprocessing.connection.Connection, int]) -> Exception:
    """Return why the ranks have ended, and remove those that are reaped."""
    while ended := multiprocessing.connection.wait(list(children), EXIT_WITHIN_S):
        pipe = next(pipe for pipe in children if pipe in ended)
        with contextlib.suppress(Exception):  # it sent nothing, or an exception that cannot be restored
            if isinstance(error := pipe.recv(), Exception):
                return error
        pipe.close()
        if status := os.waitstatus_to_exitcode(os.waitpid(children.pop(pipe), 0)[1]):
            problem = f"a process of the data-parallel training {describe_status(status)}"
            return TaskError(problem, hint="see runner.log at the site, and check its free memory", public=True)
        if not children:
            break
    return TaskError("the processes of the data-parallel training have lost their connection", public=True)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def _exit(status: int) -> NoReturn:
    _flush()
    os._exit(status)
