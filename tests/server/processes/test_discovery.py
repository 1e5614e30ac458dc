import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from fl.errors import BusyError, JournalError, UnreachableError
from fl.system.files import Lock
from server.home import Home
from server.processes import discovery


def facts(**changes):
    known = {"version": 1, "pid": os.getpid(), "address": "127.0.0.1:9", "ca": "ca.crt", "sites": []}
    return json.dumps(known | changes)


@pytest.fixture
def ended():
    """The PID of a process that has ended."""
    with subprocess.Popen([sys.executable, "-S", "-c", ""]) as process:
        pass
    return process.pid


def test_the_state_directory_is_the_option_then_the_variable_then_the_default(monkeypatch):
    monkeypatch.delenv("FEDFLEET_HOME", raising=False)
    assert discovery.choose_home(None) == Path(".fedfleet")
    monkeypatch.setenv("FEDFLEET_HOME", "/srv/fl")
    assert discovery.choose_home(None) == Path("/srv/fl")
    assert discovery.choose_home(Path("mine")) == Path("mine")


def test_a_directory_without_a_federation_gives_the_command_to_start_one(tmp_path):
    with pytest.raises(UnreachableError, match="no federation is running in") as caught:
        discovery.connect(tmp_path)
    assert caught.value.hint == f"fl up --home {tmp_path}"


def test_the_file_of_a_crashed_federation_is_ignored(tmp_path, ended):
    (tmp_path / "federation.json").write_text(facts(pid=ended))
    with pytest.raises(UnreachableError, match="no federation is running in"):
        discovery.read(tmp_path)


def test_a_running_federation_is_found(tmp_path):
    (tmp_path / "federation.json").write_text(facts())
    assert discovery.read(tmp_path)["address"] == "127.0.0.1:9"


def test_a_reused_pid_is_not_mistaken_for_the_federation(tmp_path):
    discovery.write_facts(tmp_path, "127.0.0.1:9", Home(tmp_path / "server"))
    assert discovery.read(tmp_path)["address"] == "127.0.0.1:9"
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE) as other:
        left = json.loads((tmp_path / "federation.json").read_text())
        (tmp_path / "federation.json").write_text(json.dumps(left | {"pid": other.pid}))
        with pytest.raises(UnreachableError, match="no federation is running in"):
            discovery.read(tmp_path)
        other.communicate(b"\n")


def test_a_federation_of_a_newer_version_is_refused(tmp_path):
    (tmp_path / "federation.json").write_text(facts(version=2))
    with pytest.raises(JournalError, match="has version 2, but this fl supports only version 1"):
        discovery.read(tmp_path)


HOLDER = """
import os, pathlib, sys, time
from fl.system.files import Lock
lock = Lock(pathlib.Path(sys.argv[1]))
lock.acquire()
if os.fork() == 0:
    time.sleep(0.3)
os._exit(0)
"""


def test_the_lock_of_a_crashed_federation_is_waited_for_until_its_processes_are_gone(tmp_path):
    subprocess.run([sys.executable, "-c", HOLDER, tmp_path / "lock"], check=True)
    with pytest.raises(BusyError):
        Lock(tmp_path / "lock").acquire()
    lock = discovery.acquire_lock(tmp_path / "lock", hint="end it")
    assert (tmp_path / "lock").read_text() == f"{os.getpid()}\n"
    lock.release()
