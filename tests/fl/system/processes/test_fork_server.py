"""A program forked from the fork server behaves like one that was started normally."""

import os
import signal
import subprocess
import sys
import tempfile

import pytest

from fl.system.processes import fork_server
from tests.support.waiting import wait_until

PROGRAM = """
import os, select, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
print("wave" in sys.modules, sys.argv[1], os.environ["WORD"], os.getcwd(), os.getpgrp(), flush=True)
while not select.select([0], [], [], 0.05)[0]:  # Python misses a signal that comes just before it blocks
    pass
"""


def answer(code, directory):
    (directory / "asked.py").write_text(code)
    return subprocess.check_output(
        fork_server.forked_command([sys.executable, "-P", "asked.py"]), cwd=directory, text=True
    ).strip()


@pytest.mark.parametrize(
    ("is_served", "how", "status"), [(True, signal.SIGTERM, 7), (True, signal.SIGKILL, -9), (False, signal.SIGTERM, 7)]
)
def test_a_fork_has_its_own_environment_and_exits_with_its_proxy(tmp_path, monkeypatch, is_served, how, status):
    (tmp_path / "program.py").write_text(PROGRAM)
    with tempfile.TemporaryDirectory() as directory:
        monkeypatch.setenv(fork_server.SOCKET_ENV_VAR, f"{directory}/socket")
        server = subprocess.Popen(fork_server.server(["wave", "no_such_module"]))
        try:
            wait_until(lambda: answer("import sys; print('wave' in sys.modules)", tmp_path) == "True", 30)
            if not is_served:
                server.kill()
                server.wait()
            monkeypatch.setenv("WORD", "later")
            argv = fork_server.forked_command([sys.executable, "-P", "program.py", "one"])
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            with subprocess.Popen(argv, cwd=tmp_path, process_group=0, **pipes) as program:
                assert program.stdout.readline() == f"{is_served} one later {tmp_path} {program.pid}\n"
                program.send_signal(how)
                assert program.stdout.read() == ""  # all writers have exited
            assert program.returncode == status
        finally:
            server.kill()
            server.wait()


@pytest.mark.extended
def test_forks_have_their_own_name_and_random_numbers_in_a_long_path_after_a_crash(tmp_path, monkeypatch):
    path = tmp_path / ("deep" * 40) / "forks.sock"
    path.parent.mkdir()
    path.touch()
    monkeypatch.setenv(fork_server.SOCKET_ENV_VAR, str(path))
    with subprocess.Popen(fork_server.server(["numpy.random", "torch"])) as server:
        try:
            wait_until(lambda: answer("print(open('/proc/self/comm').read())", tmp_path) == "asked.py", 30)
            assert path.stat().st_mode & 0o777 == 0o600
            draw = "import random, numpy, torch; print(random.random(), numpy.random.random(), torch.rand(2).tolist())"
            first, second = (answer(draw, tmp_path).split(maxsplit=2) for _ in range(2))
            assert [one == other for one, other in zip(first, second, strict=True)] == [False] * 3
        finally:
            server.kill()


@pytest.fixture
def served(tmp_path, monkeypatch):
    """A fork server that preloads a broken library, and one that sets a variable as Flower does for gRPC."""
    (tmp_path / "broken.py").write_text("raise OSError('cannot open shared object file')")
    (tmp_path / "library.py").write_text("import os; os.environ.setdefault('WORD', 'default')")
    monkeypatch.setenv(fork_server.SOCKET_ENV_VAR, str(tmp_path / "socket"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with subprocess.Popen(fork_server.server(["broken", "library"])) as server:
        try:
            wait_until(lambda: answer("import sys; print('library' in sys.modules)", tmp_path) == "True", 30)
            yield tmp_path
        finally:
            server.kill()


def test_a_fork_has_the_variables_that_its_preloaded_modules_have_set(served, monkeypatch):
    code = "import library, os; print(os.environ['WORD'])"
    assert answer(code, served) == "default"
    monkeypatch.setenv("WORD", "own")
    assert answer(code, served) == "own"


def test_the_caller_learns_that_a_fork_was_killed(served):
    with pytest.raises(subprocess.CalledProcessError) as caught:
        answer("import signal; signal.raise_signal(signal.SIGKILL)", served)
    assert caught.value.returncode == -signal.SIGKILL


COUNTS_SIGNALS = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(flush=True)
signal.sigwait([signal.SIGTERM])
print("twice" if signal.sigtimedwait([signal.SIGTERM], 0.5) else "once")
"""


def test_a_signal_for_the_process_group_reaches_a_fork_once(served):
    (served / "program.py").write_text(COUNTS_SIGNALS)
    argv = fork_server.forked_command([sys.executable, "-P", "program.py"])
    with subprocess.Popen(argv, cwd=served, process_group=0, stdout=subprocess.PIPE, text=True) as program:
        program.stdout.readline()
        os.killpg(program.pid, signal.SIGTERM)
        assert program.stdout.read() == "once\n"
    assert program.returncode == 0
