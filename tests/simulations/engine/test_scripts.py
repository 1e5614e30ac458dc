"""How often simulated scripts start, and their forks against new interpreters."""

import json
import os
import shutil
import signal
import sys

import numpy as np
import psutil
import pytest

import fl
from fl import cli
from fl.errors import TooFewSitesError
from fl.tasks.script import shared_imports
from fl.tasks.script.parents import Parents
from simulations.engine import script_memory
from tests.simulations.test_script import final_model, project
from tests.support.script_projects import SCRIPT, SIZES, federated_average, script
from tests.support.task_projects import write
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks scripts")

PARENT = "print('parent', os.getppid())"
FACTS = """\
import gc, json, signal, threading, fedfleet_site, own
facts = {
    "arguments": sys.argv,
    "directories": [os.getcwd(), fedfleet_site.PROJECT, own.__file__, __file__, multiprocessing.process.ORIGINAL_DIR],
    "path": sys.path,
    "variables": dict(os.environ),
    "temporary": tempfile.gettempdir(),
    "draws": [random.random(), np.random.rand(), hash("text")],
    "main": sys.modules["__mp_main__"].__dict__ is globals(),
    "signals": [repr(signal.getsignal(number)) for number in range(1, 32)],
    "session": os.getsid(0) == os.getpgid(0) == os.getpid(),
    "files": len(os.listdir("/proc/self/fd")),
    "others": [threading.active_count(), gc.isenabled(), sys.stdin.read(), setting("rounds")],
}
print("facts", json.dumps(facts).replace(os.environ["TMPDIR"], "TMPDIR"), file=sys.stderr)"""


def simulate(directory, source, num_copies=0, **overrides):
    """Return the lines of the sites' logs, by their first word."""
    run_file = project(directory, source)
    for number in range(num_copies):
        shutil.copytree(directory / "sites/west", directory / f"sites/copy-{number}")
    fl.simulate(run_file, directory / "journal", overrides={"run.rounds": 2, **overrides})
    lines = {}
    for log in sorted(directory.glob("journal/site-files/*.log")):
        for word, _, rest in (line.partition(" ") for line in log.read_text().splitlines()):
            lines.setdefault(word, []).append(rest)
    return lines


def test_each_of_many_sites_starts_once_from_one_parent_that_ends_with_the_run(tmp_path):
    lines = simulate(tmp_path, script(before=PARENT), num_copies=7)
    assert len(lines["started"]) == 10
    (parent,) = set(map(int, lines["parent"]))
    assert parent != os.getpid()
    assert not psutil.pid_exists(parent)
    wait_until(lambda: not any(str(tmp_path) in str(it.info["cwd"]) for it in psutil.process_iter(["cwd"])))


def test_beyond_the_memory_bound_some_sites_start_again_and_the_run_says_why(tmp_path, monkeypatch, caplog):
    def free_bytes():  # a script and its watchdog take a quarter, and so do the parent and its watchdog
        return (8 - len(psutil.Process().children(recursive=True)) + earlier) << 40

    earlier = len(psutil.Process().children(recursive=True))
    monkeypatch.setattr(script_memory, "free_bytes", free_bytes)
    lines = simulate(tmp_path, SCRIPT, **{"engine.workers": 1})
    starts = len(lines["started"])
    assert len(SIZES) < starts < 4 * len(SIZES)
    assert caplog.text.count("memory is short") == 1
    np.testing.assert_allclose(final_model(tmp_path / "journal"), federated_average(2), atol=1e-6)


def test_a_fork_has_the_surroundings_and_the_result_of_a_new_interpreter(tmp_path, monkeypatch):
    write(tmp_path, {"own.py": ""})
    source = "import multiprocessing, random, tempfile, numpy.random\n" + script(before=f"{PARENT}\n{FACTS}")
    source = source.replace("args.noise", "0.1")
    forked = simulate(tmp_path, source, **{"training.cpu_threads": 2})
    model = final_model(tmp_path / "journal")
    shutil.rmtree(tmp_path / "journal")
    monkeypatch.setattr(Parents, "fork", lambda *_: None)
    new = simulate(tmp_path, source, **{"training.cpu_threads": 2})
    assert str(os.getpid()) not in forked["parent"]
    assert list(map(json.loads, forked["facts"])) == list(map(json.loads, new["facts"]))
    assert model.tobytes() == final_model(tmp_path / "journal").tobytes()


@pytest.mark.parametrize(
    ("library", "is_forked"),
    [
        ("", True),
        ("import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()", False),
        ("file = open(__file__)", False),
        ("import own", False),
    ],
    ids=["plain", "thread", "file", "project"],
)
def test_a_library_is_shared_only_if_a_fork_has_all_that_it_holds(tmp_path, monkeypatch, library, is_forked):
    write(tmp_path, {"site-packages/library.py": f"print('imported library')\n{library}", "project/own.py": ""})
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site-packages"))
    monkeypatch.setattr(shared_imports, "LIBRARIES", {"library"})
    lines = simulate(tmp_path / "project", "import library, own\n" + script(before=PARENT), **{"run.rounds": 1})
    assert (str(os.getpid()) not in lines["parent"]) is is_forked
    assert lines["imported"] == ["library"] * len(SIZES)


def test_a_site_with_other_variables_than_the_parent_starts_a_new_interpreter(tmp_path):
    lines = simulate(tmp_path, script(before=PARENT), **{"task.variables": {"NAME": "{site}"}, "run.rounds": 1})
    assert lines["parent"].count(str(os.getpid())) == len(SIZES) - 1


@pytest.mark.parametrize(
    ("line", "message"),
    [("sys.exit(3)", "status 3"), (f"os.kill(os.getpid(), {signal.SIGKILL:d})", "SIGKILL")],
    ids=["exit", "signal"],
)
def test_the_end_of_a_fork_is_reported(tmp_path, line, message):
    with pytest.raises(TooFewSitesError, match=message):
        simulate(tmp_path, script(inside=line))


def test_a_rehearsals_processes_have_one_parent_and_their_own_files(tmp_path, capsys):
    mark = "assert not os.path.exists('mark'); open('mark', 'w').close()"
    count = "print(os.getppid(), os.getpid(), file=open('../starts', 'a'), flush=True)"
    stop = """\
starts = np.loadtxt('../starts', ndmin=2)
if os.getcwd().endswith('shifted.bundle'):
    is_fork = '--parent' in sys.orig_argv
    sys.exit(f'{len(starts)} starts, {len(set(starts[:, 0]))} parent, fork: {is_fork}')"""
    run_file = project(tmp_path, script(before=f"{mark}\n{count}\n{stop}"))
    assert cli.run(["run", "check", str(run_file), "--data", str(tmp_path / "sites/north")])
    assert "5 starts, 1 parent, fork: True" in " ".join(capsys.readouterr().err.split())


def test_a_run_continues_with_new_interpreters_if_the_parent_is_killed(tmp_path):
    def kill_parent(progress):
        for child in psutil.Process().children():
            if "--parent" in child.cmdline() and child.cwd().startswith(str(tmp_path)):
                child.kill()
                killed.append(child)

    killed = []
    fl.simulate(project(tmp_path), tmp_path / "journal", progress=kill_parent)
    assert len(killed) == 1
    np.testing.assert_allclose(final_model(tmp_path / "journal"), federated_average(3), atol=1e-6)
