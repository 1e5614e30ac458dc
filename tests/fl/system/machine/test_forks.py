"""Which threads rule out a fork, and which processes count as deadlocked."""

import gc
import os
import subprocess
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fl.system.machine import forks


@pytest.mark.parametrize(("name", "counts"), [("rayon-7", True), ("ZMQbg/IO/0", False), ("jemalloc_bg_thd", False)])
def test_a_named_thread_counts_unless_it_is_known_to_be_harmless(name, counts):
    with ThreadPoolExecutor(1) as pool:
        Path(f"/proc/self/task/{pool.submit(threading.get_native_id).result()}/comm").write_text(name)
        assert (name in forks.library_threads()) == counts


@pytest.mark.extended
@pytest.mark.parametrize(
    ("code", "is_deadlocked"),
    [
        ("threading.Event().wait()", True),
        ("asyncio.run(asyncio.Event().wait())", True),
        ("time.sleep(600)", False),
        ("input()", False),
        ("threading.Thread(target=exec, args=('while True: pass',)).start(); threading.Event().wait()", False),
    ],
)
def test_only_an_idle_wait_for_a_lock_is_a_deadlock(code, is_deadlocked):
    argv = [sys.executable, "-uc", f"import asyncio, threading, time; print(); {code}"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        watch = forks.DeadlockWatch(forks.MAX_IDLE_S / 15)
        for _ in range(25):
            time.sleep(0.1)
            verdict = watch.poll([child.pid])
        child.kill()
    assert verdict == is_deadlocked


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_fork_collects_its_own_garbage_but_not_its_parents():
    class Cycle:
        def __init__(self):
            self.itself = self

    cycle = Cycle()
    inherited = weakref.ref(cycle)
    pid = forks.fork()
    del cycle
    own = weakref.ref(Cycle())
    gc.collect()
    if pid == 0:
        is_correct = inherited() is not None and own() is None and gc.isenabled()
        os._exit(0 if is_correct else 1)
    assert os.waitpid(pid, 0)[1] == 0
    assert inherited() is None
    assert gc.isenabled()
