import contextlib
import os
import signal
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np
import pytest

from simulations.engine.process import ForkServer, WorkerProcess, run_in_child


def test_a_childs_result_or_exception_reaches_the_parent():
    assert run_in_child(lambda: os.getppid()) == os.getpid()
    with pytest.raises(ZeroDivisionError):
        run_in_child(lambda: 1 / 0)


@pytest.mark.timeout(120)
def test_an_interrupted_caller_leaves_no_blocked_child():
    def interrupted(*_):
        raise KeyboardInterrupt

    def work():
        os.kill(os.getppid(), signal.SIGUSR1)
        return bytes(1 << 20)  # more than a pipe holds

    before = signal.signal(signal.SIGUSR1, interrupted)
    try:
        with pytest.raises(KeyboardInterrupt):
            run_in_child(work)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_workers_draw_different_random_numbers():
    assert run_in_child(np.random.random) != run_in_child(np.random.random)


@pytest.mark.timeout(120)
def test_a_worker_exits_when_its_pipe_closes_although_a_younger_worker_runs():
    older, younger = WorkerProcess(Connection.recv), WorkerProcess(lambda pipe: signal.pause())
    assert older.stop(None) == "status 0"
    assert younger.stop() == "SIGKILL"


@pytest.mark.timeout(120)
def test_a_fork_server_forks_from_its_snapshot_and_kills_busy_workers():
    state = ["before"]

    def serve(pipe):
        pipe.send(state)
        signal.pause()

    with contextlib.closing(ForkServer(serve)) as server:
        state.append("after")
        pid, pipe = server.fork()
        with pipe:
            assert pipe.recv() == ["before"]
    assert not Path(f"/proc/{pid}").exists()
