"""Unmodified Flower apps on a real federation, while its processes are killed at each step of a round.

The app's model depends on each site's ``context.state`` and on the server's random numbers, so a lost or repeated step
changes it. ``expected`` computes the model of an uninterrupted run from the run's seed, which the first test confirms.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from fl.flower.apps import seed
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state, read
from fl.report.state_resets import reset_sites
from tests.support.up import FL, Up, fl, processes_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.federation

APP = Path(__file__).parent / "apps" / "durable"
SITES = ("site-1", "site-2", "site-3")
STEPS = ("sending", "training", "aggregating")
COMPONENTS = {
    "secure": {"client:app": "client:secure_app"},
    "legacy": {"client:app": "legacy:client_app", "server:app": "legacy:server_app"},
}
VICTIMS = {
    "serverapp": ("flwr-serverapp",),
    "superlink": ("bin/flower-superlink",),
    "gateway": (" server gateway ",),
    "site": ("sites/site-2",),
}
PARTS_OF_A_SITE = {name: (name, "sites/site-2") for name in ("edge.link", "edge.runner", "flower-supernode")}


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    running = Up(tmp_path_factory.mktemp("recovery") / "home", "--num-sites", "3")
    yield running
    running.end()


class Run:
    """A run of the app, which waits at the gate of one step in each round."""

    def __init__(self, federation, directory, loop, steps, rounds=None):
        self.home, self.gates, self.rounds = federation.home, directory / "gates", rounds or len(steps)
        self.gates.mkdir()
        self.held = [
            self.gates / (f"training-{number}-site-2" if step == "training" else f"{step}-{number}")
            for number, step in enumerate(steps, start=1)
        ]
        for gate in self.held:
            gate.touch()
        app = shutil.copytree(APP, directory / "app")
        for old, new in COMPONENTS.get(loop, {}).items():
            (app / "pyproject.toml").write_text((app / "pyproject.toml").read_text().replace(old, new))
        options = f"rounds={self.rounds} loop='{loop}' gates='{self.gates}'"
        self.name = self.command("start", app, "-c", options, "--detach")["run"]
        self.journal = self.home / "server" / "runs" / self.name
        self.seed = None

    def command(self, *arguments):
        done = fl("run", *arguments, "--json", home=self.home)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    @contextlib.contextmanager
    def at_gate(self, number):
        gate = self.held[number - 1]
        wait_until(lambda: gate.with_suffix(".reached").exists() or self.has_failed(), timeout_s=180)
        assert not self.has_failed(), load_state(self.journal).ended
        self.seed = seed.load_or_create(self.journal)
        yield
        gate.unlink()

    def has_failed(self):
        return load_state(self.journal).status == "failed"

    def pids(self, victim):
        return [
            pid
            for pid, argv in processes_of(self.home).items()
            if all(marker in argv for marker in (VICTIMS | PARTS_OF_A_SITE)[victim]) and " site run " not in argv
        ]

    def kill(self, victim):
        # The app can reach its next gate before SuperLink has been restarted.
        wait_until(lambda: self.pids(victim), timeout_s=60)
        pids = self.pids(victim)
        assert pids, f"no {victim} is running"
        tasks = self.tasks_of_the_victim() if victim in ("site", "edge.runner") else []
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        # A fork server and the zygotes pass the kill on, and the task must not get through its gate before that.
        wait_until(lambda: not processes_of(self.home).keys() & tasks, timeout_s=10)

    def tasks_of_the_victim(self):
        reached = (path.read_text() for path in self.gates.glob("training-*-site-2.reached"))
        return [int(pid) for pid in reached]

    def end(self):
        wait_until(lambda: load_state(self.journal).status in ("completed", "failed"), timeout_s=240, tick_s=0.2)
        return load_state(self.journal).ended

    def check_model(self, tolerance=1e-5):
        assert self.end().status == "completed", self.end().reason
        (model,) = load_file(model_path(self.journal, self.rounds)).values()
        np.testing.assert_allclose(model, expected(self.seed, self.rounds), atol=tolerance)

    def trained(self, site):
        return [int(line) for line in (self.gates / f"{site}.log").read_text().split()]


def expected(secret, rounds):
    model = np.zeros(3)
    with seed.seeded(secret):
        for number in range(1, rounds + 1):
            model = model / 2 + number * 2 / 10 + np.random.normal(size=3) / 10
    return model


@pytest.mark.extended
def test_an_uninterrupted_run_is_recorded_and_registered(federation, tmp_path):
    run = Run(federation, tmp_path, "strategy", ["sending"], rounds=3)
    with run.at_gate(1):
        assert (run.journal / "replay" / "seed").stat().st_mode & 0o777 == 0o600
    run.check_model()
    state = load_state(run.journal)
    assert [sorted(state.round(number).landed) for number in (1, 2, 3)] == [list(SITES)] * 3
    wait_until(lambda: run.name in fl("model", "list", "--json", home=run.home).stdout)
    argv = [FL, "run", "report", run.journal, "--out", tmp_path / "report.html"]
    report = subprocess.run(argv, capture_output=True, text=True)
    assert report.returncode == 0, report.stderr
    wait_until(lambda: not (run.journal / "replay").exists())


@pytest.mark.parametrize(
    "victim", [pytest.param(name, marks=() if name == "serverapp" else pytest.mark.extended) for name in VICTIMS]
)
def test_a_kill_at_each_step_does_not_change_the_model(federation, tmp_path, victim):
    run = Run(federation, tmp_path, "strategy", STEPS, rounds=4)
    for number in (1, 2, 3):
        with run.at_gate(number):
            run.kill(victim)
    run.check_model()
    assert [run.trained(site) for site in SITES] == [[1, 2, 3, 4]] * 3
    commits = [record.event.round for record in read(run.journal) if isinstance(record.event, events.RoundCommitted)]
    assert commits == [1, 2, 3, 4]


@pytest.mark.extended
def test_a_kill_of_each_of_a_sites_processes_does_not_change_the_model(federation, tmp_path):
    run = Run(federation, tmp_path, "strategy", ["training"] * len(PARTS_OF_A_SITE), rounds=4)
    for number, victim in enumerate(PARTS_OF_A_SITE, start=1):
        with run.at_gate(number):
            run.kill(victim)
    run.check_model()
    assert [run.trained(site) for site in SITES] == [[1, 2, 3, 4]] * 3


@pytest.mark.parametrize("loop", ["own", "legacy"])
@pytest.mark.extended
def test_other_kinds_of_app_resume(federation, tmp_path, loop):
    run = Run(federation, tmp_path, loop, ["aggregating", "training"], rounds=3)
    for number in (1, 2):
        with run.at_gate(number):
            run.kill("serverapp")
    run.check_model()
    assert [run.trained(site) for site in SITES] == [[1, 2, 3]] * 3


@pytest.mark.extended
def test_an_app_with_secure_aggregation_resumes_and_records_no_sites_result(federation, tmp_path):
    run = Run(federation, tmp_path, "secure", ["aggregating", "training"], rounds=3)
    for number in (1, 2):
        with run.at_gate(number):
            run.kill("serverapp")
    run.check_model(tolerance=1e-3)  # the masked sum is quantised
    assert run.trained("site-1").count(1) == 1
    kinds = {type(record.event) for record in read(run.journal)}
    assert events.SumLanded in kinds
    assert events.UpdateLanded not in kinds


@pytest.mark.extended
def test_an_app_that_depends_on_the_clock_stops_where_it_diverges(federation, tmp_path):
    run = Run(federation, tmp_path, "clock", ["aggregating"], rounds=2)
    with run.at_gate(1):
        run.kill("serverapp")
    ended = run.end()
    assert ended.status == "failed"
    assert "diverged" in ended.reason
    assert "config" in ended.reason
    assert run.trained("site-1") == [1]


@pytest.mark.extended
def test_a_lost_state_stops_the_run_until_it_is_restored_or_reset(federation, tmp_path):
    def check_stopped(sessions):
        wait_until(lambda: load_state(run.journal).sessions == sessions and run.has_failed(), timeout_s=120)
        assert "site-2 has lost the app's context.state" in run.end().reason
        wait_until(lambda: run.command("show", run.name)["status"] == "failed", timeout_s=60, tick_s=0.5)

    run = Run(federation, tmp_path, "strategy", ["sending"] * 3)
    stored = federation.home / "sites" / "site-2" / "app-state"
    run.held[0].unlink()
    with run.at_gate(2):
        shutil.move(stored, tmp_path / "volume")
    check_stopped(1)
    shutil.rmtree(stored)
    shutil.move(tmp_path / "volume", stored)
    run.command("resume", run.name, "--detach")
    wait_until(lambda: load_state(run.journal).sessions == 2, timeout_s=120)
    with run.at_gate(3):
        shutil.rmtree(stored)
    check_stopped(2)
    run.command("resume", run.name, "--reset-missing-state", "--detach")
    wait_until(lambda: load_state(run.journal).sessions == 3, timeout_s=120)
    assert run.end().status == "completed", run.end().reason
    assert reset_sites(load_state(run.journal)) == ["site-2"]
    (model,) = load_file(model_path(run.journal, 3)).values()
    lost = (3 - 1) * 2 / 10 / len(SITES)  # site-2 counted the third round as its first
    np.testing.assert_allclose(model, expected(run.seed, 3) - lost, atol=1e-5)


@pytest.mark.extended
def test_a_paused_app_continues_where_it_was(federation, tmp_path):
    run = Run(federation, tmp_path, "strategy", ["sending", "training"], rounds=3)
    with run.at_gate(1):
        pass
    with run.at_gate(2):
        assert fl("run", "pause", run.name, home=run.home).returncode == 0
        wait_until(lambda: run.command("show", run.name)["status"] == "paused", timeout_s=120, tick_s=1.0)
    run.command("resume", run.name, "--detach")
    run.check_model()
    log = "\n".join(run.command("log", run.name)["lines"])
    assert "Traceback" not in log, log


@pytest.mark.extended
def test_a_full_disk_interrupts_a_run_without_changing_its_model(federation, tmp_path):
    def cancelled(site):
        return (federation.home / "sites" / site / "site.log").read_text().count("train task was cancelled")

    run = Run(federation, tmp_path, "strategy", ["aggregating", "sending"], rounds=3)
    replay, small = run.journal / "replay", ["mount", "-t", "tmpfs", "-o", "size=1m,mode=700", "none"]
    try:
        with run.at_gate(1):
            saved = shutil.copytree(replay, tmp_path / "saved")
            if os.geteuid() != 0 or subprocess.run([*small, replay], capture_output=True).returncode:
                pytest.skip("only root mounts a small file system")
            shutil.copytree(saved, replay, dirs_exist_ok=True)
            run.kill("serverapp")  # so that it opens its files on the small file system
        with run.at_gate(2), contextlib.suppress(OSError), (replay / "ballast").open("wb", buffering=0) as file:
            sessions, before = load_state(run.journal).sessions, {site: cancelled(site) for site in SITES}
            while file.write(b"\0" * 4096):
                pass
        wait_until(lambda: load_state(run.journal).sessions > sessions, timeout_s=120)
        (replay / "ballast").unlink()
        run.check_model()
        for site in SITES:  # the first reply ends the ServerApp, which cancels the unfinished task of a slower site
            repeats = range(cancelled(site) - before[site] + 1)
            assert run.trained(site) in [[1, 2, *[2] * count, 3] for count in repeats]
    finally:
        subprocess.run(["umount", "--lazy", replay], capture_output=True)
        for gate in run.held:
            gate.unlink(missing_ok=True)
