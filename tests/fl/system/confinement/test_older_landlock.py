"""Confinement with the rights of older Landlock ABIs. ``tests/e2e/cluster_kernel`` repeats it on a real old kernel."""

import json
import subprocess
import sys

import pytest

from fl.errors import ProcessError
from fl.system.confinement import centre_confinement
from tests.support import landlock_rights, old_release
from tests.support.uploads import needs_confinement, use_landlock_abi

pytestmark = needs_confinement

OWN_FILES_AND_SIGNALS = """
import fcntl, os, signal, threading
for mode in ("w", "w+"):
    with open("file", mode) as file:
        assert os.path.getsize("file") == 0
        file.write("content")
with open("file", "r+") as file:
    os.truncate(file.fileno(), 6)
    file.truncate(5)
    fcntl.lockf(file, fcntl.LOCK_EX)
    fcntl.fcntl(file, fcntl.F_SETFL, os.O_NONBLOCK)
os.truncate("file", 4)
received = []
signal.signal(signal.SIGUSR1, lambda *_: received.append(1))
os.kill(os.getpid(), signal.SIGUSR1)
signal.raise_signal(signal.SIGUSR1)
thread = threading.Thread(target=signal.pthread_kill, args=(threading.get_ident(), signal.SIGUSR1))
thread.start()
thread.join()
os.write(3, f"{open('file').read()} {len(received)}".encode())
os._exit(0)
"""
EXPORT_FILTER = """
import ctypes, importlib, sys
confinement = importlib.import_module(sys.argv.pop(1))
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_load = lambda rules: seccomp.seccomp_export_bpf(rules, 1)
confinement._restrict_system_calls(seccomp, *map(int, sys.argv[1:]))
"""


@pytest.mark.parametrize(
    "abi",
    [
        *(pytest.param(abi, marks=pytest.mark.guarantee) for abi in (2, 3, 5, 6)),  # on both sides of each added rule
        pytest.param(4, marks=pytest.mark.extended),
    ],
)
def test_each_call_is_stopped_by_its_layer_and_reaches_its_target_without_it(monkeypatch, abi):
    use_landlock_abi(monkeypatch, abi)
    argv = [sys.executable, "-m", landlock_rights.__name__, str(abi)]
    output = subprocess.check_output(argv, cwd=old_release.ROOT, start_new_session=True)
    assert json.loads(output) == landlock_rights.expected_outcomes(abi)


def test_a_process_still_truncates_its_own_files_and_signals_itself(monkeypatch):
    use_landlock_abi(monkeypatch, 2)
    assert (
        centre_confinement.call("builtins:exec", f"exec({OWN_FILES_AND_SIGNALS!r}, {{}})", timeout_s=120) == b"cont 3"
    )


@pytest.mark.guarantee
@pytest.mark.parametrize("abi", [0, 1])
def test_no_code_runs_below_the_oldest_tested_abi(monkeypatch, tmp_path, abi):
    use_landlock_abi(monkeypatch, abi)
    assert "needs Landlock ABI 2 (Linux 5.19)" in centre_confinement.unavailable_reason(tmp_path)
    with pytest.raises(ProcessError, match="could not be confined"):
        centre_confinement.call("os:fsencode", "result", timeout_s=120)


def test_the_filter_from_abi_6_on_is_the_released_one(tmp_path):
    def compile_filter(python, *arguments, module=centre_confinement.__name__):
        return subprocess.check_output([python, "-I", "-c", EXPORT_FILTER, module, *arguments])

    released = compile_filter(old_release.install(tmp_path, "aa465822"), module="fl.system.confinement")
    assert compile_filter(sys.executable, "6") == released
    assert compile_filter(sys.executable, "7") == released
    assert compile_filter(sys.executable, "5") != released
