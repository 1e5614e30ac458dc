"""What a confined process can and cannot do. Every target is a file, socket or process that the test created."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from fl.errors import ProcessError
from fl.system.confinement import centre_confinement
from tests.support.uploads import needs_confinement

pytestmark = [needs_confinement, pytest.mark.guarantee]

PROBE = """
import ctypes, json, os, resource, socket, subprocess, sys, threading

def attempt(statement):
    try:
        exec(statement, globals())
    except OSError:
        return "denied"
    return "allowed"

os.write({fd}, json.dumps({{name: attempt(statement) for name, statement in {statements!r}.items()}}).encode())
os._exit(0)
"""
RESULT_FD = 3
ALLOWED = {"read a granted file", "write scratch", "start a thread"}


def run(code, **options):
    return centre_confinement.call("builtins:exec", f"exec({code!r}, {{}})", **{"timeout_s": 120, **options})


@pytest.fixture
def statements(tmp_path):
    """Operations on the test's own files, sockets and process, by name."""
    granted, secret = tmp_path / "granted", tmp_path / "private" / "ca.key"
    for file in (granted / "table.csv", secret):
        file.parent.mkdir()
        file.write_text("content")
    (granted / "link").symlink_to(secret)
    table, abstract = granted / "table.csv", "\0" + str(tmp_path)[-100:]
    with (
        socket.create_server(("127.0.0.1", 0)) as tcp,
        socket.socket(type=socket.SOCK_DGRAM) as udp,
        socket.create_server(str(tmp_path / "s"), family=socket.AF_UNIX),
        socket.create_server(abstract, family=socket.AF_UNIX),
        subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other,
    ):
        udp.bind(("127.0.0.1", 0))
        yield {
            "read a granted file": f"open('{table}').read()",
            "write scratch": "os.mkdir('d'); open('d/f', 'w').write('x')",
            "start a thread": "thread = threading.Thread(); thread.start(); thread.join()",
            "read another file": f"open('{secret}').read()",
            "read through a link": f"open('{granted}/link').read()",
            "list another directory": f"os.listdir('{secret.parent}')",
            "write a granted file": f"open('{table}', 'a')",
            "create a file": f"open('{granted}/new', 'w')",
            "truncate": f"os.truncate('{secret}', 7)",
            "change a mode": f"os.chmod('{secret}', 0o644)",
            "change a time": f"os.utime('{secret}')",
            "symbolic link": f"os.symlink('{secret}', 'soft')",
            "hard link": f"os.link('{secret}', 'hard')",
            "move a file": f"os.rename('{table}', '{granted}/moved')",
            "tcp": f"socket.create_connection({tcp.getsockname()})",
            "udp": f"socket.socket(type=socket.SOCK_DGRAM).sendto(b'', {udp.getsockname()})",
            "unix socket": f"socket.socket(socket.AF_UNIX).connect('{tmp_path}/s')",
            "abstract socket": f"socket.socket(socket.AF_UNIX).connect({abstract!r})",
            "signal": f"os.kill({other.pid}, 0)",
            "environment": f"open('/proc/{other.pid}/environ').read()",
            "command line": f"open('/proc/{other.pid}/cmdline').read()",
            "limits": f"resource.prlimit({other.pid}, resource.RLIMIT_CORE, (0, 0))",
            "start a process": "subprocess.run([sys.executable, '-c', ''])",
            "fork": "os.fork() or os._exit(0)",
        }
        other.communicate(b"\n")


def test_a_confined_process_reaches_only_its_granted_paths_and_its_scratch_directory(statements, tmp_path):
    found = json.loads(run(PROBE.format(fd=RESULT_FD, statements=statements), readable=[tmp_path / "granted"]))
    assert found == {name: "allowed" if name in ALLOWED else "denied" for name in statements}

    # Without confinement every statement succeeds, so none is denied for another reason.
    (scratch := tmp_path / "scratch").mkdir()
    argv = [sys.executable, "-c", PROBE.format(fd=1, statements=statements)]
    assert set(json.loads(subprocess.check_output(argv, cwd=scratch)).values()) == {"allowed"}


def test_a_confined_process_has_no_capabilities_and_none_of_the_callers_environment(monkeypatch, tmp_path):
    monkeypatch.setenv("FEDFLEET_DATABASE_URL", "postgresql://user:password@host/store")
    (unreadable := tmp_path / "file").touch(mode=0)  # root can read it only with CAP_DAC_OVERRIDE
    statements = {"override": f"open('{unreadable}')"}
    assert json.loads(run(PROBE.format(fd=RESULT_FD, statements=statements), readable=[tmp_path])) == {
        "override": "denied"
    }
    environment = run(f"import os; os.write({RESULT_FD}, repr(os.environ).encode()); os._exit(0)")
    assert b"TMPDIR" in environment
    assert b"password" not in environment


@pytest.mark.parametrize(
    ("code", "timeout_s", "message"),
    [
        ("import time; time.sleep(600)", 0.5, "did not finish within 0.5 s"),
        ("import os; os._exit(3)", 120, "exited with status 3"),
        ("import os; os.kill(os.getpid(), 9)", 120, "was killed by signal 9"),
        (f"import os; os.write({RESULT_FD}, bytes(2**21)); os._exit(0)", 120, "returned more than 1,048,576 bytes"),
    ],
)
def test_a_process_that_hangs_dies_or_returns_too_much_is_an_error(code, timeout_s, message):
    with pytest.raises(ProcessError, match=message):
        run(code, timeout_s=timeout_s)


def test_a_private_directory_inside_a_library_makes_confinement_unavailable():
    import fl

    inside = Path(fl.__file__).parent / "state"
    assert "which confined code must be able to read" in centre_confinement.unavailable_reason(inside)
