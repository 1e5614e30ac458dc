"""Crash recovery: each process is killed, and the connection is cut, at known points of a round.

The reference is an in-process simulation of the same run file on the sites' data.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
from pathlib import Path

import numpy as np
import pytest

from edge.home import Home
from fl.journal import events
from fl.journal.event_log import load_state, read
from fl.privacy.ledger import ledger_path
from tests.e2e.test_control_plane import check_tables, model_of, undisturbed
from tests.support import egress, gates
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.routes import SuperLinkMessages, relay
from tests.support.up import fl, processes_of

pytestmark = [pytest.mark.federation, pytest.mark.guarantee]

SITES = ("site-1", "site-2", "site-3")
SITE = "site-2"
"""The site that is held, disconnected and killed."""
AT_CENTRE = {"gateway": " server gateway ", "superlink": "bin/flower-superlink", "serverapp": "flwr-serverapp"}
AT_SITE = {"link": " edge.link ", "runner": " edge.runner ", "supernode": "flower-supernode", "site": ""}
VICTIMS = ("connection", *AT_CENTRE, *AT_SITE)


def run_file(rounds, **tables):
    return {
        "run": {"name": "crash", "rounds": rounds, "seed": 11},
        "task": {"name": "digits", "network": "mlp"},
        "strategy": {"name": "fedadam"},
        "round": {"min_online": 3, "quorum": 1.0, "deadline_s": 300.0},
        "evaluation": {"sites_every": 0},
        "secagg": False,
        **tables,
    }


class Fleet:
    """A centre with three sites, of which one connects through a relay."""

    def __init__(self, centre, disconnected):
        self.centre, self.disconnected = centre, disconnected
        self.home = Home(centre.folder / SITE)

    def start(self, folder, config):
        """Start a run that is held at the site's gate."""
        self.centre.wait(lambda: online_nodes(self.centre.home) == set(SITES), "the sites")
        self.gates = gates.gates_of(self.centre.folder)
        self.gate = self.gates[SITE]
        self.gate.allow(0)
        self.journal = gates.start(self.centre.home.path, folder, config)

    def hold(self, number):
        self.centre.wait(lambda: self.gate.reach(self.journal, number), f"the training of round {number}")

    def finish(self):
        self.gate.allow()
        self.centre.wait(lambda: load_state(self.journal).ended, "the run")
        state = load_state(self.journal)
        assert state.status == "completed", state.ended
        return state

    def pids(self, victim):
        home = self.centre.home if victim in AT_CENTRE else self.home
        return {pid for pid, argv in processes_of(home.path).items() if (AT_CENTRE | AT_SITE)[victim] in argv}

    def kill(self, victim):
        """Kill a component, and wait until it has been replaced and its forks are gone."""
        if victim == "connection":
            with self.disconnected():
                return
        pids = self.pids(victim)
        assert pids, f"no {victim} is running"
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        self.centre.wait(lambda: (now := self.pids(victim)) and not now & pids, f"the restart of the {victim}")

    def kill_with_a_reply_in_the_outbox(self, victim):
        self.centre.wait(lambda: not self.replies(), "the settlement of earlier replies")
        with self.disconnected():
            self.gate.allow(self.gate.passed + 1)
            self.centre.wait(self.replies, "the reply")
            if victim != "connection":
                self.kill(victim)

    @contextlib.contextmanager
    def site_stopped(self):
        """Stop the site as its owner would, which takes its node offline at once."""
        child = self.centre.sites.children[SITE]
        self.centre.sites.stop(SITE, timeout_s=60)
        try:
            self.centre.wait(lambda: online_nodes(self.centre.home) == set(SITES) - {SITE}, "the site's departure")
            yield
        finally:
            self.centre.sites.start(SITE, child.argv, env=child.env, log=child.log, restart=child.restart)

    def await_log(self, text):
        def has_logged():
            assert load_state(self.journal).status != "completed", "the run did not wait"
            shown = fl("run", "log", self.journal.name, home=self.centre.home.path)
            assert shown.returncode == 0 or "has not started" in shown.stderr, shown.stderr
            return text in shown.stdout

        self.centre.wait(has_logged, text)

    def await_status(self, text):
        def is_shown():
            assert load_state(self.journal).status != "completed", "the run did not wait"
            return text in client.run(self.journal.name).row.words

        with self.centre.client() as client:
            self.centre.wait(is_shown, text)

    def replies(self):
        return list(self.home.outbox.glob("*.reply"))

    def logged(self, site, outcome="sent"):
        """The number of this run's replies in a site's egress log, which must be intact."""
        home = Home(self.centre.folder / site)
        assert egress.findings(home) == []
        wanted = {"run": self.journal.name, "request": "train", "outcome": outcome}
        return sum(entry.items() >= wanted.items() for entry in egress.entries(home))


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("crash"), sites=0, confines=False)
    try:
        with relay(int(centre.home.config().addresses[0].rpartition(":")[2])) as (address, disconnected):
            counter = SuperLinkMessages(centre.home)
            centre.start_sites({site: {"gateways": [address]} if site == SITE else {} for site in SITES})
            yield Fleet(centre, disconnected)
            assert counter.take() == {}, "messages passed through SuperLink"
    finally:
        centre.end()


@pytest.fixture(autouse=True)
def stop_the_run(fleet):
    """Leave the federation free for the next test, even after a failure."""
    yield
    if load_state(fleet.journal).status not in ("completed", "failed", "stopped"):
        fl("run", "stop", fleet.journal.name, home=fleet.centre.home.path)
    fleet.gate.allow()


@pytest.mark.parametrize("moment", ["training", "reply in the outbox"])
def test_no_crash_changes_the_model_or_repeats_a_finished_training(fleet, tmp_path, moment):
    # A restarted ServerApp sends new messages, which a site may execute again, so it is killed after the counting.
    victims = [victim for victim in VICTIMS if victim != "serverapp"]
    config = run_file(len(VICTIMS) + 1)
    crash = fleet.kill if moment == "training" else fleet.kill_with_a_reply_in_the_outbox
    fleet.start(tmp_path, config)
    for number, victim in enumerate([*victims, "serverapp"], start=1):
        fleet.hold(number)
        fleet.centre.wait(lambda: len(load_state(fleet.journal).round(number).landed) == 2, "the other sites")  # noqa: B023
        expected = {site: number - (site == SITE) for site in SITES}
        assert {site: gate.passed for site, gate in fleet.gates.items()} == expected, f"before the {victim}"
        assert {site: fleet.logged(site) for site in SITES} == expected, f"before the {victim}"
        crash(victim)
    assert fl("run", "resume", fleet.journal, "--detach", home=fleet.centre.home.path).returncode == 0  # has no effect
    state = fleet.finish()

    assert state.sessions == 2
    assert all(sorted(entry.landed) == list(SITES) for number, entry in state.rounds.items() if number)
    # A restarted runner reports the task that it lost, and the round's next attempt asks that site again.
    failures = [line.event for line in read(fleet.journal) if isinstance(line.event, events.ReplyFailed)]
    lost = ["runner"] if moment == "training" else []
    assert [(victims[event.round - 1], event.site) for event in failures] == [(victim, SITE) for victim in lost]
    assert fleet.logged(SITE, "error") == len(lost)
    assert [fleet.logged(site) for site in SITES if site != SITE] == [len(VICTIMS) + 1] * 2
    assert len(VICTIMS) + 1 <= fleet.logged(SITE) <= len(VICTIMS) + 2
    assert model_of(fleet.journal, len(VICTIMS) + 1) == undisturbed(fleet.centre, config, tmp_path)
    fleet.centre.wait(lambda: not fleet.replies(), "an empty outbox")


def test_no_crash_changes_a_secure_sum(fleet, tmp_path):
    config = run_file(len(VICTIMS), strategy={"name": "fedavg"}, secagg={"weight_cap": 500})
    fleet.start(tmp_path, config)
    for number, victim in enumerate(VICTIMS, start=1):
        fleet.hold(number)
        fleet.kill(victim)
    state = fleet.finish()

    assert all(state.round(number).sum.survivors == SITES for number in range(1, len(VICTIMS) + 1))
    # A round's keys are only in the memory of the ServerApp and the runner, so only their loss repeats the round.
    attempts = {victim: len(state.round(number).opened) for number, victim in enumerate(VICTIMS, start=1)}
    assert attempts == {victim: 1 + (victim in ("serverapp", "runner", "site")) for victim in VICTIMS}
    with fleet.centre.client() as client:
        fleet.centre.wait(lambda: client.run(fleet.journal.name).row.state == "completed", "the store")
        assert client.verify_audit().holds
    check_tables(fleet.centre, fleet.journal.name)
    ours, before, theirs = (
        np.frombuffer(model, np.float32)
        for model in (
            model_of(fleet.journal, len(VICTIMS)),
            model_of(fleet.journal, len(VICTIMS) - 1),
            undisturbed(fleet.centre, config, tmp_path),
        )
    )
    # The sums are exact, but sites use stochastic rounding before masking, so runs are not bit-identical.
    assert np.abs(ours - theirs).max() < 1e-6 < 1e-3 < np.abs(ours - before).max()


def test_the_privacy_ledger_is_charged_once_for_a_redelivered_reply(fleet, tmp_path):
    victims = ("gateway", "link", "runner")
    config = run_file(len(victims), strategy={"name": "fedavg"}, privacy={"epsilon": 4.0, "mode": "local"})
    fleet.start(tmp_path, config)
    for number, victim in enumerate(victims, start=1):
        fleet.hold(number)
        fleet.kill_with_a_reply_in_the_outbox(victim)
    fleet.finish()
    for site in SITES:
        lines = ledger_path(Home(fleet.centre.folder / site).secagg, "").read_text().splitlines()
        assert [entry["round"] for entry in map(json.loads, lines) if "rho" in entry] == [1, 2, 3]
        assert fleet.logged(site) == len(victims)


def test_a_site_that_reconnects_late_after_a_power_cut_is_in_the_interrupted_round(fleet, tmp_path):
    config = run_file(2, round={"min_online": 3, "quorum": 2, "deadline_s": 300.0})
    fleet.start(tmp_path, config)
    fleet.hold(2)
    fleet.centre.wait(lambda: len(load_state(fleet.journal).round(2).landed) == 2, "the other sites")
    with fleet.disconnected():  # SuperLink restarts with the site's lease, and so lists it as online
        fleet.centre.crash()
        (fleet.centre.home.path / "control.json").unlink(missing_ok=True)
        fleet.centre.start()
        fleet.await_status(f"waits for {SITE} to reconnect")
    assert fleet.finish().round(2).closed.survivors == SITES
    assert model_of(fleet.journal, 2) == undisturbed(fleet.centre, config, tmp_path)


def test_a_run_that_crashed_before_its_first_round_waits_for_the_enrolled_sites(fleet, tmp_path):
    fleet.centre.wait(lambda: online_nodes(fleet.centre.home) == set(SITES), "the sites")
    fleet.gate = gates.gates_of(fleet.centre.folder)[SITE]
    with fleet.site_stopped():
        fleet.journal = gates.start(fleet.centre.home.path, tmp_path, run_file(1))
        fleet.await_log("waiting for 1 more site")
        assert fleet.centre.kill_part("flwr-serverapp")
        fleet.await_status(f"waits for {SITE} to reconnect")
    assert fleet.finish().round(1).closed.survivors == SITES


def test_a_resumed_flower_app_samples_a_site_that_reconnects_late(fleet, tmp_path):
    home, gate = fleet.centre.home.path, tmp_path / "aggregating-1"
    app = shutil.copytree(Path(__file__).parent / "apps" / "durable", tmp_path / "app")
    server = app / "durable_app" / "server.py"
    server.write_text(server.read_text().replace("SITES = 3", "SITES = 2"))
    fleet.centre.wait(lambda: online_nodes(fleet.centre.home) == set(SITES), "the sites")
    fleet.gate = gates.Gate(fleet.home.path)
    gate.touch()
    started = fl("run", "start", app, "-c", f"rounds=2 gates='{tmp_path}'", "--detach", "--json", home=home)
    fleet.journal = Path(json.loads(started.stdout)["journal"])
    fleet.centre.wait(gate.with_suffix(".reached").exists, "the first round")
    with fleet.site_stopped():
        assert fleet.centre.kill_part("flwr-serverapp")
        gate.unlink()
        fleet.await_status(f"waits for {SITE} to reconnect")
    state = fleet.finish()
    assert [state.round(number).closed.survivors for number in (1, 2)] == [SITES, SITES]


def test_stopping_a_run_frees_the_site_and_the_run_resumes_with_the_same_model(fleet, tmp_path):
    home, config = fleet.centre.home.path, run_file(2)
    fleet.start(tmp_path, config)
    fleet.hold(2)
    assert fl("run", "stop", fleet.journal.name, home=home).returncode == 0
    with fleet.centre.client() as client:  # the gate stays closed, and this run does not use it
        other = client.start_run(config=run_file(1))
        fleet.centre.wait(lambda: client.run(other).row.state == "completed", "another run at the same site")
    assert (fleet.gate.passed, fleet.logged(SITE)) == (1, 1)

    fleet.gate.allow()
    resumed = fl("run", "resume", fleet.journal, "--json", home=home)
    assert resumed.returncode == 0, resumed.stderr
    assert json.loads(resumed.stdout)["status"] == "completed"
    assert (fleet.gate.passed, load_state(fleet.journal).sessions) == (2, 2)
    assert model_of(fleet.journal, 2) == undisturbed(fleet.centre, config, tmp_path)
