"""Local federations of real processes: runs work, and nothing is left behind when a process is killed."""

import json
import os
import shutil
import signal
import socket
import subprocess
import time
import tomllib
from pathlib import Path

import pytest

from fl.journal.event_log import load_state
from tests.support import gates
from tests.support.pages import ROOT
from tests.support.up import FL, Up, fl, processes_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.federation

MEAN_APP = Path(__file__).parent / "apps" / "mean"


def secrets_of(home):
    """List the private keys, secrets and partial files in a state directory."""
    kinds = ("*.key", "*.secret", "*.part", "federation.json")
    return [str(path) for kind in kinds for path in home.rglob(kind)]


@pytest.fixture
def up(tmp_path):
    """Start federations that are gone when the test ends."""
    started = []

    def start(*arguments, home=tmp_path / "home"):
        started.append(Up(home, *arguments))
        return started[-1]

    yield start
    for federation in started:
        federation.end()
    wait_until(lambda: not any(processes_of(federation.home) for federation in started))


def test_a_port_in_use_is_refused_before_anything_starts(tmp_path):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.listen()
        done = fl("up", "--port", server.getsockname()[1], home=tmp_path / "home")
    assert done.returncode == 1
    assert "is in use" in done.stderr
    assert not processes_of(tmp_path / "home")


def test_without_a_federation_the_hint_shows_how_to_start_one(tmp_path):
    done = fl("run", "start", "--app", MEAN_APP, home=tmp_path)
    assert done.returncode == 4
    assert f"no federation is running in {tmp_path}" in done.stderr
    assert f"fl up --home {tmp_path}" in done.stderr


def test_a_hint_quotes_a_path_for_the_shell(tmp_path):
    home = tmp_path / "my home"
    done = fl("run", "start", "--app", MEAN_APP, home=home)
    assert f"fl up --home '{home}'" in done.stderr


@pytest.mark.extended
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGINT, signal.SIGHUP], ids=lambda how: how.name)
def test_every_signal_cleans_up_and_the_state_directory_is_reusable(up, how):
    federation = up("--num-sites", "1", "--task", "digits")
    run = subprocess.Popen(
        [FL, "run", "start", "--app", str(MEAN_APP), "-c", "pause-s=600", "--detach", "--home", str(federation.home)],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    assert run.wait(60) == 0
    wait_until(lambda: any("flwr-serverapp" in line for line in processes_of(federation.home).values()))
    assert secrets_of(federation.home)
    status = federation.end(how)
    assert status == (-signal.SIGKILL if how == signal.SIGKILL else 0)
    # A graceful shutdown finishes before fl exits. After SIGKILL, the watchdogs clean up shortly afterwards.
    if how == signal.SIGKILL:
        wait_until(lambda: not processes_of(federation.home), timeout_s=30)
    assert processes_of(federation.home) == {}
    assert secrets_of(federation.home) == []
    up("--num-sites", "1")
    listed = json.loads(fl("run", "list", "--json", home=federation.home).stdout)
    assert [run["status"] for run in listed] == ["stopped"]


@pytest.mark.extended
def test_a_start_replaces_its_own_partition_and_keeps_other_data(up):
    federation = up("--num-sites", "1", "--task", "digits")
    data = federation.home / "sites/site-1/data"
    federation.end()
    up("--num-sites", "1").end()
    assert not data.exists()
    data.mkdir()
    (data / "own.csv").write_text("x\n1\n")
    up("--num-sites", "1")
    assert (data / "own.csv").exists()


@pytest.mark.extended
def test_a_site_that_stops_too_slowly_leaves_no_process(up):
    federation = up("--num-sites", "1")
    supervisor = int((federation.home / "sites/site-1/lock").read_text())
    os.kill(supervisor, signal.SIGSTOP)
    assert federation.end(signal.SIGINT) == 0
    assert processes_of(federation.home) == {}


@pytest.mark.extended
def test_repeated_interrupts_do_not_shorten_the_shutdown(up):
    federation = up("--num-sites", "1")
    supervisor = int((federation.home / "sites/site-1/lock").read_text())
    os.kill(supervisor, signal.SIGSTOP)

    def interrupt_until_unlocked():
        federation.process.send_signal(signal.SIGINT)
        time.sleep(0.3)
        return not (federation.home / "lock").exists() or federation.process.poll() is not None

    wait_until(interrupt_until_unlocked, timeout_s=60)
    assert set(processes_of(federation.home)) <= {federation.process.pid}
    assert secrets_of(federation.home) == []
    up("--num-sites", "1")
    assert secrets_of(federation.home)


@pytest.mark.extended
def test_an_interrupt_during_startup_leaves_nothing(tmp_path):
    home = tmp_path / "home"
    process = subprocess.Popen([FL, "up", "--home", str(home)], stderr=subprocess.DEVNULL)
    wait_until(lambda: any("flower-superlink" in line for line in processes_of(home).values()))
    process.send_signal(signal.SIGINT)
    assert process.wait(60) == 130
    assert processes_of(home) == {}
    assert secrets_of(home) == []


ISOLATED = """
ip link set lo up
"$1" up --num-sites 2 --task digits --home "$2" > "$2.log" 2>&1 &
pid=$!
until grep -q "ready at" "$2.log"; do sleep 0.2; kill -0 $pid || exit 9; done
"$1" run start --app "$3" --home "$2"
status=$?
kill -TERM $pid
wait $pid
exit $status
"""


@pytest.mark.extended
@pytest.mark.skipif(not (shutil.which("unshare") and shutil.which("ip")), reason="needs unshare and ip")
def test_it_works_without_any_network(tmp_path):
    if subprocess.run(["unshare", "-rn", "ip", "link", "set", "lo", "up"], capture_output=True).returncode:
        pytest.skip("this machine does not let us make a network namespace")
    home = tmp_path / "home"
    argv = ["unshare", "-rn", "sh", "-c", ISOLATED, "sh", FL, str(home), str(MEAN_APP)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr + home.with_suffix(".log").read_text()
    assert "the mean is [1.5, 1.5, 1.5]" in done.stdout


def test_the_demo_learns_across_sites_and_writes_its_report(tmp_path):
    home = tmp_path / "home"
    done = fl("demo", "--rounds", 2, "--json", home=home)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["accuracy"] > 0.8
    assert result["central_accuracy"] > 0.9
    assert result["received_bytes"] > 0
    assert Path(result["model"]).is_file()
    assert Path(result["report"]).is_file()
    assert result["prediction"]["accuracy"] == pytest.approx(result["accuracy"]), "prediction differs from evaluation"
    assert processes_of(home) == {}
    assert secrets_of(home) == []
    assert not list(home.rglob("update-site*")), "the server kept a site's update"


def test_a_demo_of_two_sites_is_refused_because_each_would_know_the_other(tmp_path):
    done = fl("demo", "--num-sites", 2, home=tmp_path / "home")
    assert done.returncode == 2
    assert "--no-secagg" in done.stderr


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """One federation of two sites with digits, for the tests below. They are last, so that it never runs unused."""
    federation = Up(tmp_path_factory.mktemp("running") / "home", "--num-sites", "2", "--task", "digits")
    yield federation
    federation.end()


def test_any_flower_app_runs_unchanged(running):
    done = fl("run", "start", "--app", MEAN_APP, "-c", "rounds=2", home=running.home)
    assert done.returncode == 0, done.stderr
    assert "the mean is [1.5, 1.5, 1.5]" in done.stdout
    listed = json.loads(fl("run", "list", "--json", home=running.home).stdout)
    ours = next(run for run in listed if run["app"] == "tests/mean-app")
    assert ours["status"] == "completed"
    shown = json.loads(fl("run", "show", ours["id"], "--json", home=running.home).stdout)
    assert shown["flower_run"] == ours["flower_run"]
    assert "the mean is" in fl("run", "log", ours["id"], home=running.home).stdout


def test_a_config_key_that_the_app_does_not_have_is_refused(running):
    done = fl("run", "start", "--app", MEAN_APP, "-c", "round=2", home=running.home)
    assert done.returncode == 2
    assert "unknown run config key round" in done.stderr
    assert "Traceback" not in done.stderr


def test_a_directory_that_is_not_an_app_is_refused(running, tmp_path):
    done = fl("run", "start", "--app", tmp_path, home=running.home)
    assert done.returncode == 2
    assert "it has no pyproject.toml" in done.stderr


RUN_FILE = """
secagg = false
[run]
name = "digits"
rounds = {rounds}
[task]
name = "digits"
network = "mlp"
[round]
min_online = 2
[evaluation]
sites_every = {rounds}
"""


def test_a_run_file_is_run_and_recorded(running, tmp_path):
    (tmp_path / "run.toml").write_text(RUN_FILE.format(rounds=1))
    done = fl("run", "start", tmp_path / "run.toml", "--json", home=running.home)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["status"], result["rounds"]) == ("completed", 1)
    shown = json.loads(fl("run", "show", result["run"], "--json", home=running.home).stdout)
    assert shown["status"] == "completed"
    assert shown["rounds"][0]["survivors"] == 2
    assert 0 < shown["rounds"][0]["accuracy"] <= 1
    assert (Path(result["journal"]) / "rounds" / "0001").is_dir()
    again = fl("run", "resume", result["journal"], home=running.home)
    assert again.returncode == 1  # BusyError, as at a centre
    assert "is complete" in again.stderr


@pytest.mark.extended
def test_a_stopped_run_is_resumed_where_it_ended(running, tmp_path):
    gate = gates.gates_of(running.home / "sites")["site-1"]
    gate.allow(0)
    journal = gates.start(running.home, tmp_path, tomllib.loads(RUN_FILE.format(rounds=3)))
    wait_until(lambda: gate.reach(journal, 2), timeout_s=200)
    stopped = fl("run", "stop", journal.name, home=running.home)
    assert stopped.returncode == 0, stopped.stderr
    shown = json.loads(fl("run", "show", journal.name, "--json", home=running.home).stdout)
    assert shown["status"] == "stopped"
    gate.allow()
    resumed = fl("run", "resume", journal, "--json", home=running.home)
    assert resumed.returncode == 0, resumed.stderr
    assert json.loads(resumed.stdout)["status"] == "completed"


OWN_TASK = """
from dataclasses import dataclass
import torch
from torch import nn
from torch.utils.data import TensorDataset
from fl.tasks import Task

@dataclass(frozen=True)
class Signs(Task):
    width: int = 4
    def model(self):
        return nn.Linear(self.width, 2)
    def train_data(self, site):
        inputs = torch.randn(32, self.width, generator=torch.Generator().manual_seed(site.partition_id))
        return TensorDataset(inputs, (inputs[:, 0] > 0).long())
    def evaluation_data(self, site):
        inputs, targets = self.train_data(site).tensors
        return TensorDataset(inputs * 1.001, targets)
"""


def test_a_custom_task_and_strategy_are_bundled_with_the_run(running, tmp_path):
    (tmp_path / "signs.py").write_text(OWN_TASK)
    shutil.copy(ROOT / "examples/own_strategy/strategies.py", tmp_path)
    (tmp_path / "run.toml").write_text(
        'secagg = false\n[task]\nname = "signs:Signs"\nwidth = 3\n[run]\nrounds = 1\nname = "own"\n'
        '[strategy]\nname = "strategies:ShorterSteps"\nhalf_life = 2.0\n'
    )
    done = fl("run", "start", tmp_path / "run.toml", "--json", home=running.home)
    assert done.returncode == 0, done.stderr
    kept = Path(json.loads(done.stdout)["journal"]) / "app"
    assert {path.name for path in kept.glob("*.py")} == {"signs.py", "strategies.py"}


def test_a_locked_state_directory_is_refused_and_its_holder_named(running):
    done = fl("up", home=running.home)
    assert done.returncode == 1
    assert f"is held by process {running.process.pid}" in done.stderr
    assert running.process.poll() is None


@pytest.mark.extended
def test_a_killed_superlink_is_restarted_and_the_run_completes(running):
    argv = [FL, "run", "start", "--app", str(MEAN_APP), "-c", "rounds=2 pause-s=4", "--home", str(running.home)]
    earlier = set(running.home.glob("runs/*/events.jsonl"))

    def has_begun():
        return any(load_state(path.parent).rounds for path in set(running.home.glob("runs/*/events.jsonl")) - earlier)

    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as run:
        wait_until(has_begun)
        superlink = [pid for pid, line in processes_of(running.home).items() if "flower-superlink" in line]
        assert len(superlink) == 1
        os.kill(superlink[0], signal.SIGKILL)
        output = run.communicate(timeout=300)[0]
    assert run.returncode == 0, output
    assert "the mean is [1.5, 1.5, 1.5]" in output
    assert "superlink was killed by SIGKILL, restarting" in running.log.read_text()


@pytest.mark.extended
def test_a_killed_site_is_restarted(running):
    site = running.home / "sites" / "site-1"
    before = {pid for pid, line in processes_of(site).items() if "site run" in line}
    assert len(before) == 1
    os.kill(before.copy().pop(), signal.SIGKILL)
    wait_until(lambda: "site-1 was restarted" in running.log.read_text())
    # The killed site's watchdog has terminated its old child processes.
    wait_until(lambda: sum("flower-supernode" in line for line in processes_of(site).values()) == 1)
