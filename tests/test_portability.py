"""Simulations and client commands need nothing that macOS lacks. Linux's features are removed; no Mac is used.

``tests/edge/fleet/test_ssh.py`` and ``tests/e2e/test_moved_home.py`` run ``fl fleet`` and ``fl run --server`` likewise.
"""

import os
import re
import resource
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from fl import cli
from fl.system.machine import portable
from fl.system.processes import watchdog
from tests.support.portability import like_macos

ROOT = Path(__file__).parents[1]


def fl(*words, cwd):
    done = subprocess.run(
        [sys.executable, "-m", "fl.cli", *map(str, words)], cwd=cwd, env=like_macos(), capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_simulator_uses_linux_features_only_through_the_portable_module():
    pattern = re.compile(r"os\.sched_[gs]etaffinity|[\"']/proc|[\"']/dev/shm|CDLL\(None|O_PATH|memfd_create|prctl")
    packages = ("simulations", "fl/tasks", "fl/strategies", "fl/secagg", "fl/worker", "fl/journal", "fl/report")
    files = (file for package in packages for file in (ROOT / package).rglob("*.py"))
    assert [str(file.relative_to(ROOT)) for file in files if pattern.search(file.read_text())] == []


@pytest.mark.parametrize(
    "words",
    [
        "demo",
        "up",
        "server up",
        "server gateway",
        "server api --control-plane https://localhost:1",
        "site run",
    ],
)
def test_a_command_that_needs_linux_says_so(words, monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(portable, "sys", type("sys", (), {"platform": "darwin"}))
    assert cli.run(words.split()) == 2
    assert f"fl {words.partition(' --control-plane')[0]} needs Linux" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("depth", [0, 120])
def test_a_socket_in_any_directory_works_without_proc(depth, monkeypatch, tmp_path):
    monkeypatch.delattr(os, "O_PATH")
    path = tmp_path / ("d" * depth) / "socket"
    path.parent.mkdir(exist_ok=True)
    with socket.socket(socket.AF_UNIX) as listener, portable.socket_name(path) as name:
        assert len(name) <= portable.MAX_SOCKET_PATH_BYTES
        listener.bind(name)
    assert path.is_socket()


@pytest.mark.skipif(not Path("/bin/ps").exists(), reason="needs ps")
def test_the_watchdog_finds_the_same_processes_with_ps():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0) as child:
        assert watchdog._members_from_ps(child.pid) == watchdog.members(child.pid) == [child.pid]


def test_the_limit_of_open_files_is_raised_even_if_the_hard_limit_is_refused(monkeypatch):
    accepted = []

    def setrlimit(_, limits):
        if limits[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        accepted.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    portable.raise_open_file_limit()
    assert accepted == [10_240]


@pytest.mark.extended
def test_a_secure_simulation_and_its_report(tmp_path):
    shorter = ["--set", "run.rounds=2", "--set", "population.sites=4"]
    (tmp_path / "run.toml").write_text('[task]\nname = "digits"\n[secagg]\n')
    fl("sim", "run", "run.toml", *shorter, "--out", "a", cwd=tmp_path)
    assert (tmp_path / "a/rounds/0002/model.safetensors").is_file()
    fl("run", "report", "a", "--out", "report.html", cwd=tmp_path)
    assert "digits" in (tmp_path / "report.html").read_text()


@pytest.mark.extended
def test_a_sweep_in_several_processes(tmp_path):
    (tmp_path / "run.toml").write_text('[task]\nname = "digits"\n[run]\nrounds = 1\n[sweep]\nseeds = [1, 2]\n')
    fl("sim", "sweep", "run.toml", "--jobs", "2", "--out", "a", cwd=tmp_path)
    assert len(list(tmp_path.glob("a/**/rounds/0001/model.safetensors"))) == 2


@pytest.mark.extended
def test_a_pool_of_workers(tmp_path):
    (tmp_path / "run.toml").write_text('[task]\nname = "digits"\n[run]\nrounds = 1\n')
    fl("sim", "run", "run.toml", "--mode", "pool", "--workers", "2", "--out", "a", cwd=tmp_path)
    assert (tmp_path / "a/rounds/0001/model.safetensors").is_file()


@pytest.mark.extended
def test_a_flower_app(tmp_path):
    app = ROOT / "examples/legacy_app"
    fl("sim", "run", app, "--num-sites", "2", "--out", "a", cwd=tmp_path)
    assert (tmp_path / "a").is_dir()
