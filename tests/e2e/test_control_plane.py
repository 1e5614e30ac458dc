"""Fault tolerance: the centre's processes are killed, and the run still produces the same model."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import subprocess
import time
from pathlib import Path

import pytest
from sqlalchemy import select

from fl.arrays import ArrayFile
from fl.journal.best_round import best_round
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state, read
from fl.runfile import RunConfig
from fl.system.processes.supervision import program
from server.store import Store
from server.store.tables import Metric, Model, Round, RoundReply, Run
from simulations import simulate
from tests.support import gates
from tests.support.post import SECRET, Webhook, secret_file
from tests.support.real_centre import RealCentre

pytestmark = pytest.mark.federation

RUN = {
    "run": {"name": "trial", "rounds": 4, "seed": 11},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 2, "quorum": 1.0},
    "evaluation": {"sites_every": 2},
    "secagg": False,
}


def model_of(directory: Path, rounds: int) -> bytes:
    with ArrayFile(model_path(directory, rounds)) as file:
        return file.vector_P.tobytes()


def undisturbed(centre: RealCentre, config: dict, folder: Path) -> bytes:
    """The model of the same run, simulated on the sites' data with nothing killed."""
    data = folder / "data"
    data.mkdir()
    names = sorted(path.parent.name for path in centre.folder.glob("site-*/data"))
    for name in names:
        (data / name).symlink_to(centre.folder / name / "data")
    simulate(RunConfig.from_dict(config), folder / "undisturbed", sites=len(names), data=data, exact=True)
    return model_of(folder / "undisturbed", config["run"]["rounds"])


def check_tables(centre: RealCentre, name: str) -> None:
    """Assert that the store, which the dashboard shows, matches the journal."""
    journal = centre.home.runs / name
    state, store = load_state(journal), Store(centre.home.store)
    with store.read() as session:
        run = session.scalars(select(Run).where(Run.name == name)).one()
        assert (run.state, run.rounds_done, run.lines) == (state.status, state.committed_rounds, len(read(journal)))
        for row in session.scalars(select(Round).where(Round.run == run.number)):
            entry = state.round(row.number)
            assert row.state == "committed"
            assert (row.attempts, row.survivors) == (len(entry.opened), len(entry.closed.survivors))
            assert row.model_digest == entry.committed.model_digest
            of_round = session.scalars(
                select(RoundReply).where(RoundReply.run == run.number, RoundReply.round == row.number)
            ).all()
            landed = {reply.site for reply in of_round if (reply.phase, reply.outcome) == ("train", "landed")}
            assert landed == set(entry.landed)
        for metric in session.scalars(select(Metric).where(Metric.run == run.number, Metric.place == "sites")):
            assert state.round(metric.round).evaluated["sites"].metrics[metric.name] == metric.value
        models = {model.round: model.digest for model in session.scalars(select(Model).where(Model.run == run.number))}
        assert models[state.committed_rounds] == state.model_digest
        best = best_round(state)
        assert models.keys() - {best and best.round} <= {state.committed_rounds}
    store.close()


def until(centre: RealCentre, name: str, what, *, timeout_s: float = 300.0):
    """Wait for a condition on a run. Reads the store directly, so that it works while the control plane is down."""

    def look():
        with store.read() as session:
            return what(session.scalars(select(Run).where(Run.name == name)).one())

    with contextlib.closing(centre.home.open_store()) as store:
        return centre.wait(look, f"run {name}", timeout_s=timeout_s)


def start_held(centre: RealCentre, config: dict, folder: Path):
    """Start a run that waits at the first site's gate, and return its name and the gate."""
    gate = gates.gates_of(centre.folder)["site-1"]
    gate.allow(0)
    return gates.start(centre.home.path, folder, config).name, gate


def hold(centre: RealCentre, name: str, gate, number: int) -> None:
    """Let such a run continue until the site trains in this round."""
    centre.wait(lambda: gate.reach(centre.home.runs / name, number), f"round {number} of {name}")


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    """A centre shared by the tests that leave it intact. It runs one run at a time."""
    made = RealCentre(tmp_path_factory.mktemp("centre"), control={"max_concurrent_runs": 1})
    try:
        yield made
    finally:
        made.end()


@pytest.fixture
def outside():
    """A webhook that receives notifications."""
    with Webhook() as server:
        yield server


@pytest.mark.extended
def test_every_process_is_killed_in_turn_and_the_run_produces_the_same_model(tmp_path, outside):
    centre = RealCentre(tmp_path)
    with centre.home.config_file.open("a") as settings:  # the control plane reads them when it restarts
        secret = secret_file(tmp_path, SECRET)
        settings.write(
            f'\n[[notify]]\nabout = ["run.ended"]\nwebhook.url = "{outside.url}"\nwebhook.secret_file = "{secret}"\n'
        )
    config = {**RUN, "run": {**RUN["run"], "rounds": 6}}
    try:
        name, gate = start_held(centre, config, tmp_path)
        with centre.client() as client:
            number = client.run(name).row.number
        parts = [
            ("flwr-serverapp",),
            ("server.control_plane",),
            ("server gateway".replace(" ", "\0"),),
            ("flower-superexec",),
            ("flower-superlink",),
        ]
        for done, part in enumerate(parts):
            hold(centre, name, gate, done + 1)
            until(centre, name, lambda run, done=done: run.rounds_done >= done and run.state == "running")
            assert centre.kill_part(*part), part
        gate.allow()
        until(centre, name, lambda run: run.state == "completed")
        with centre.client() as client:
            assert client.run(name).row.number == number
            assert client.verify_audit().holds
        check_tables(centre, name)
        assert model_of(centre.home.runs / name, 6) == undisturbed(centre, config, tmp_path)
        centre.wait(lambda: outside.heard, "the completion notification")
        (summary,) = [json.loads(body)["data"]["summary"] for _, body in outside.heard]
        assert summary == f"run {name} is complete"
    finally:
        centre.end()


def test_a_run_resumes_after_the_whole_centre_is_killed(centre, tmp_path):
    name, gate = start_held(centre, RUN, tmp_path)
    hold(centre, name, gate, 2)
    centre.kill()
    gate.allow()
    centre.start()
    until(centre, name, lambda run: run.state == "completed")
    check_tables(centre, name)
    assert model_of(centre.home.runs / name, 4) == undisturbed(centre, RUN, tmp_path)


@pytest.mark.extended
def test_a_hung_executor_is_restarted(centre):
    (stuck,) = centre.pids("flower-superexec")
    os.kill(stuck, signal.SIGSTOP)
    with centre.client() as client:
        name = client.start_run(config={**RUN, "run": {**RUN["run"], "rounds": 1}})
    until(centre, name, lambda run: run.state == "completed")
    assert "superlink executor has not started a pending run" in centre.log.read_text()
    assert centre.pids("flower-superexec") != [stuck]


@pytest.mark.extended
def test_runs_queue_pause_stop_and_resume(centre, tmp_path):
    first, gate = start_held(centre, RUN, tmp_path)
    with centre.client() as client:
        second = client.start_run(config={**RUN, "run": {**RUN["run"], "rounds": 100_000}}, project="other")
        hold(centre, first, gate, 2)
        until(centre, first, lambda run: run.state == "running" and run.rounds_done >= 1)
        assert client.run(second).row.state == "queued"
        client.change_run(first, "pause")
        until(centre, first, lambda run: run.state == "paused")
        gate.allow()
        until(centre, second, lambda run: run.state == "running")
        client.change_run(second, "stop")
        until(centre, second, lambda run: run.state == "stopped")
        client.change_run(first, "resume")
        until(centre, first, lambda run: run.state == "completed")
        check_tables(centre, first)
        assert load_state(centre.home.runs / second).status == "stopped"
    assert model_of(centre.home.runs / first, 4) == undisturbed(centre, RUN, tmp_path)


@pytest.mark.extended
def test_a_queued_flower_app_completes(centre):
    app = Path(__file__).parent / "apps" / "mean"
    argv = [program("fl"), "run", "start", "--app", str(app), "-c", "rounds=2", "--project", "xray", "--json"]
    done = subprocess.run([*argv, "--home", str(centre.home.path)], capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    name = json.loads(done.stdout)["run"]
    with centre.client() as client:
        row = client.run(name).row
        assert (row.state, row.project, row.lives) == ("completed", "xray", 1)
        assert "the mean is [1.0, 1.0, 1.0]" in client.log(name).text  # each is the only site of its own data
        assert client.verify_audit().holds


@pytest.mark.extended
def test_processes_are_killed_at_random_during_twenty_rounds(centre, tmp_path):
    chance = random.Random(20261126)
    config = {**RUN, "run": {**RUN["run"], "rounds": 20}}
    parts = ["flwr-serverapp", "server.control_plane", "flower-superexec", "flower-superlink", "server\0gateway"]
    name, gate = start_held(centre, config, tmp_path)
    killed = 0
    for done in range(1, 19, 3):
        hold(centre, name, gate, done + 1)
        gate.allow(gate.passed + 2)
        time.sleep(chance.uniform(0, 0.3))
        killed += centre.kill_part(chance.choice(parts))
        if chance.random() < 0.4:
            site = centre.sites.children[f"site-{chance.randint(1, 2)}"]
            site.process.kill()
    gate.allow()
    until(centre, name, lambda run: run.state == "completed", timeout_s=500)
    assert killed >= 4
    check_tables(centre, name)
    assert model_of(centre.home.runs / name, 20) == undisturbed(centre, config, tmp_path)
