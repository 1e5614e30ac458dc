"""Real processes that hang, are merely slow, or are suspended. The tests supply the time that passes."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import types

import psutil
import pytest

from fl.errors import ConfigError
from fl.system.processes import liveness, supervision
from fl.system.processes.hangs import Answers, StoppedProcesses
from fl.system.processes.supervision import Group, Restart
from tests.support.waiting import wait_until

PREAMBLE = "import os, sys, threading, time\nfrom fl.system.processes.liveness import *\n"
DEADLOCK = "beat('loop'); print(flush=True); threading.Event().wait()"


@pytest.fixture
def answers(monkeypatch):
    monkeypatch.delenv(liveness.LIMIT_ENV_VAR, raising=False)
    with contextlib.closing(Answers()) as watched:
        yield watched


@contextlib.contextmanager
def running(answers, code, status=psutil.STATUS_SLEEPING):
    """Start a program, and wait until it has printed a line and all of its threads have this status."""
    answers.begin()
    env = os.environ | answers.environment
    argv = [sys.executable, "-c", PREAMBLE + code]
    with subprocess.Popen(argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            settle(process.pid, status)
            yield process
        finally:
            process.kill()


def settle(pid, status):
    wait_until(lambda: psutil.Process(pid).num_threads() == 1 and psutil.Process(pid).status() == status)


def seconds_until_hung(answers, pid, most=2000):
    return next((second for second in range(1, most) if answers.check(pid, 1.0) is not None), None)


def test_each_replacement_of_a_deadlocked_process_doubles_its_time(answers):
    for expected_s in (60, 120, 240):
        with running(answers, DEADLOCK) as process:
            assert seconds_until_hung(answers, process.pid) == expected_s


def test_a_stopped_process_gets_no_more_time_at_the_second_hang(answers):
    for _ in range(2):
        with running(answers, DEADLOCK) as process:
            process.send_signal(signal.SIGSTOP)
            settle(process.pid, psutil.STATUS_STOPPED)
            assert seconds_until_hung(answers, process.pid) == 60


def test_a_process_that_computes_gets_more_time_but_not_for_ever(answers):
    with running(answers, "beat('loop'); print(flush=True)\nwhile True: pass", psutil.STATUS_RUNNING) as process:
        assert seconds_until_hung(answers, process.pid) == pytest.approx(330, abs=1)


@pytest.mark.parametrize(
    ("code", "expected_s"),
    [
        ("pass", 600),
        ("expect_main_loop(); beat('thread', pause_s=9999)", 600),
        ("beat('loop', patience=BLOCKING)", 300),
        ("beat('loop', pause_s=1000)", 1060),
        ("with long_step('migration'): pass", 600),
    ],
)
def test_a_start_a_blocking_loop_and_an_announced_pause_have_their_own_limits(answers, code, expected_s):
    with running(answers, f"{code}\nprint(flush=True); input()") as process:
        assert seconds_until_hung(answers, process.pid) == expected_s


@pytest.mark.parametrize(("work", "expected_s"), [("1 / 0", 600), ("None", None)])
def test_a_thread_that_has_failed_counts_as_hung_and_one_that_has_finished_does_not(answers, work, expected_s):
    code = f"thread = StopEvent().thread('worker', lambda: {work}); thread.start(); thread.join()\n"
    code += "beat('main', pause_s=9999); print(flush=True); input()"
    with running(answers, code) as process:
        assert seconds_until_hung(answers, process.pid) == expected_s


def test_a_long_step_is_never_cut_short(answers, monkeypatch):
    monkeypatch.setenv(liveness.SOCKET_ENV_VAR, answers.environment[liveness.SOCKET_ENV_VAR])
    monkeypatch.setattr(liveness, "interval_s", lambda: 0.001)
    monkeypatch.setattr("fl.system.processes.process_states.is_busy", lambda pid: False)

    def has_heartbeat():
        with contextlib.suppress(BlockingIOError):
            return answers._socket.recv(1, socket.MSG_PEEK)

    with liveness.long_step("migration"):
        for _ in range(6 * 60):
            wait_until(has_heartbeat, tick_s=0.001)
            assert answers.check(os.getpid(), 60.0) is None


def test_a_probed_program_hangs_only_when_its_answers_stop(answers):
    is_well = threading.Event()
    with contextlib.closing(Answers(lambda timeout_s: is_well.is_set())) as probed:

        def is_hung_after(seconds):
            for _ in range(seconds):
                probed.await_probe()
                if probed.check(process.pid, 1.0) is not None:
                    return True
            return False

        with running(probed, "print(flush=True); input()") as process:
            assert not is_hung_after(500)
            assert not probed.is_answering
            is_well.set()
            assert not is_hung_after(1000)
            assert probed.is_answering
            is_well.clear()
            assert not is_hung_after(40)
            assert is_hung_after(25)


@pytest.mark.parametrize("message", [b"", b"\xff", b"[]", b'{"a": 1}', b'{"a": [1, "x", null]}', b"[" * 5000])
def test_a_malformed_heartbeat_is_ignored(answers, message):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(message, "\0" + answers.environment[liveness.SOCKET_ENV_VAR])
    assert answers.check(os.getpid(), 1.0) is None
    assert answers.pids == []


@pytest.fixture
def clock(monkeypatch):
    """The supervisor's clock."""
    clock = types.SimpleNamespace(now=0.0, sleep=time.sleep)
    clock.monotonic = lambda: clock.now
    monkeypatch.setattr(supervision, "time", clock)
    return clock


def start(group, tmp_path, code):
    argv = [sys.executable, "-c", PREAMBLE + code]
    child = group.start("link", argv, env=os.environ, log=tmp_path / "log", restart=Restart(), has_heartbeat=True)
    wait_until(child.log.read_text)
    settle(child.process.pid, psutil.STATUS_SLEEPING)
    return child


def poll_for(group, clock, seconds):
    messages = []
    for _ in range(seconds):
        clock.now += 1
        messages += group.poll()
    return messages


def test_a_suspended_host_causes_no_restart_and_a_hang_causes_one(tmp_path, clock):
    hangs = []
    with Group() as group:
        group.on_hang = hangs.append
        child = start(group, tmp_path, DEADLOCK)
        clock.now += 30 * 86_400
        assert poll_for(group, clock, 58) == []
        assert poll_for(group, clock, 1) == ["link did not answer for 60 s, and was replaced"]
        assert child.process.wait() == -signal.SIGKILL
        assert poll_for(group, clock, 2)[-1] == "link was restarted"
    assert [hang.process for hang in hangs] == ["link"]


def test_a_stopped_descendant_is_killed_and_a_stopped_watchdog_continues(tmp_path, clock):
    code = "beat('loop', pause_s=9999)\nif pid := os.fork(): os.write(1, b'%d' % pid)\nthreading.Event().wait()"
    with Group() as group:
        child = start(group, tmp_path, code)
        child.forks_name = "task process"
        task = psutil.Process(int(child.log.read_text()))
        for pid in (task.pid, group.number):
            os.kill(pid, signal.SIGSTOP)
            settle(pid, psutil.STATUS_STOPPED)
        assert poll_for(group, clock, 74) == []
        assert poll_for(group, clock, 1) == ["task process did not answer for 60 s, and was replaced"]
        wait_until(lambda: task.status() == psutil.STATUS_ZOMBIE)
        settle(group.number, psutil.STATUS_SLEEPING)
        assert child.process.poll() is None


def test_a_throttled_process_is_not_taken_for_a_stopped_one(answers):
    with running(answers, "os.setpgrp(); print(flush=True)\nwhile True: pass", psutil.STATUS_RUNNING) as process:
        throttled = psutil.Process(process.pid)
        stopped = StoppedProcesses(process.pid)
        for _ in range(3):
            throttled.suspend()
            settle(process.pid, psutil.STATUS_STOPPED)
            assert stopped.check(60.0) == {}
            used_s = throttled.cpu_times().user
            throttled.resume()
            wait_until(lambda: throttled.cpu_times().user > used_s)  # noqa: B023


def test_a_child_notices_a_silent_supervisor_and_its_return(answers, monkeypatch):
    monkeypatch.setenv(liveness.SOCKET_ENV_VAR, answers.environment[liveness.SOCKET_ENV_VAR])
    monkeypatch.setattr(liveness, "interval_s", lambda: 0.001)
    monkeypatch.setattr(liveness, "_loops", {})

    async def main():
        reports = asyncio.Queue()
        heartbeat = asyncio.create_task(liveness.beat_forever(reports.put_nowait))
        assert await reports.get() == pytest.approx(0.06)
        assert liveness.is_supervisor_hung()
        while liveness.is_supervisor_hung():
            answers.check(os.getpid(), 0.0)
            await asyncio.sleep(0)
        heartbeat.cancel()

    asyncio.run(main())


@pytest.mark.parametrize("value", ["soon", "0", "nan", "inf"])
def test_an_invalid_limit_is_refused_before_any_process_starts(monkeypatch, value):
    monkeypatch.setenv(liveness.LIMIT_ENV_VAR, value)
    with pytest.raises(ConfigError, match=f"FEDFLEET_HUNG_AFTER_S is '{value}', must be a number"):
        Group()
