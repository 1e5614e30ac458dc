"""A forked program behaves like one that starts cold."""

import json
import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.suite import forks
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="programs are forked only on Linux")

PROGRAM = """
import json, os, random, resource, sys
facts = [sys.argv, sys.path, os.getcwd(), dict(os.environ), os.getpgrp(), os.umask(0), os.listdir("/proc/self/fd")]
own = {"warm": "wave" in sys.modules, "pid": os.getpid(), "drawn": random.random()}
print(json.dumps({"same": facts, **own}), flush=True)
sys.exit(int(input()))
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    (tmp_path / "probe.py").write_text(PROGRAM)
    monkeypatch.setitem(forks.PROGRAMS, "probe", "wave random")

    def start(*, forked):
        monkeypatch.setattr(forks.Popen.servers, "enabled", forked)
        env = {"LANG": "C.UTF-8", "PYTHONPATH": "/nowhere", "WORD": "é"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = subprocess.Popen([sys.executable, "-m", "probe", "a b"], cwd=tmp_path, env=env, umask=0o27, **pipes)
        return process, json.loads(process.stdout.readline())

    return start


def test_a_fork_sees_and_shows_what_a_cold_process_does(start):
    seen, drawn = [], set()
    for forked in (False, True, True):
        process, facts = start(forked=forked)
        assert (facts["warm"], facts["pid"], process.poll()) == (forked, process.pid, None)
        seen.append((facts["same"], psutil.Process(process.pid).as_dict(["cmdline", "environ"])))
        drawn.add(facts["drawn"])
        process.communicate(b"7\n")
        assert process.returncode == 7
    assert seen[0] == seen[1] == seen[2]
    assert len(drawn) == 3


def test_a_fork_is_really_stopped_and_killed(start):
    process, _ = start(forked=True)
    with process:
        os.kill(process.pid, signal.SIGSTOP)
        wait_until(lambda: psutil.Process(process.pid).status() == psutil.STATUS_STOPPED)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.01)
        process.kill()
        assert process.wait() == -signal.SIGKILL
    assert not psutil.pid_exists(process.pid)


def test_a_server_exits_once_it_is_idle_and_the_next_caller_starts_another(start, monkeypatch):
    monkeypatch.setitem(forks.PROGRAMS, "probe", "wave")  # a server that no other test uses
    monkeypatch.setattr(forks, "IDLE_S", 3.0)
    for _ in range(2):
        process, facts = start(forked=True)
        server = psutil.Process(process.pid).parent().parent()
        assert facts["warm"]
        process.communicate(b"0\n")
        server.wait(60)


ENDING = """
import atexit, sys, threading
atexit.register(print, "exit handler", end="")
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
"""


@pytest.mark.parametrize(
    ("last_line", "status"), [("pass", 0), ("sys.exit()", 0), ("sys.exit(3)", 3), ("sys.exit('text')", 1), ("1 / 0", 1)]
)
def test_a_fork_ends_after_its_threads_and_exit_handlers(start, tmp_path, last_line, status):
    (tmp_path / "probe.py").write_text(f"print('[]', flush=True); input(){ENDING}{last_line}")
    for forked in (False, True):
        process, _ = start(forked=forked)
        assert process.communicate(b"\n")[0] == b"thread\nexit handler"
        assert process.returncode == status
