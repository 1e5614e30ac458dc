"""A real federation whose centre and sites go into standby after a few seconds. The tests share it, in this order."""

import contextlib
import json
import signal
import time

import httpx
import numpy as np
import pytest
from safetensors.numpy import load_file

from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state, read
from fl.system.network import ports
from server.flower import fab
from tests.support import gates
from tests.support.real_centre import RealCentre
from tests.support.up import fl, processes_of_site

pytestmark = [pytest.mark.federation, pytest.mark.extended]

AFTER_S = 3.0
SITES = {
    "site-1": {"data_parallel": 2},
    "site-2": {"preload_at": "start"},
    "site-3": {},
    "site-4": {"standby_after_s": 0.0},
}
RUN = {
    "run": {"rounds": 1, "seed": 4},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 4, "quorum": 4},
    "secagg": False,
}
PYPROJECT = """
[project]
name = "plain"
version = "1.0.0"
[tool.flwr.app]
publisher = "tests"
[tool.flwr.app.components]
serverapp = "plain_app:server"
clientapp = "plain_app:client"
"""
PLAIN_APP = """
import json, pathlib, time
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.superlink.grid.http_grid import HttpGrid

server, client = ServerApp(), ClientApp()

@client.query()
def count(message, context):
    seen = context.state.setdefault("seen", ConfigRecord({"count": 0}))
    seen["count"] += 1
    return Message(RecordDict({"seen": seen}), reply_to=message)

@server.main()
def main(grid, context):
    while not isinstance(grid, HttpGrid):
        grid = next(it for it in vars(grid).values() if hasattr(it, "send_and_receive"))
    counts = []
    for _ in range(2):
        messages = [Message(RecordDict(), node, "query") for node in grid.get_node_ids()]
        counts.append([reply.content["seen"]["count"] for reply in grid.send_and_receive(messages)])
        time.sleep(4)
    pathlib.Path(RESULT + ".part").write_text(json.dumps(counts))
    pathlib.Path(RESULT + ".part").rename(RESULT)
"""


class Federation:
    def __init__(self, centre, stack):
        self.centre, self.wait, self._stack = centre, centre.wait, stack
        self.connect()
        self.probe = f"127.0.0.1:{ports.free_port()}"
        sites = {name: {"standby_after_s": AFTER_S, **keys} for name, keys in SITES.items()}
        centre.start_sites(sites | {"site-3": sites["site-3"] | {"health": self.probe}})

    def connect(self):
        self.client = self._stack.enter_context(self.centre.client())

    def running(self, site):
        """Return which of a site's optional processes exist."""
        words = {"runner": "edge.runner", "supernode": "flower-supernode"}
        return {name for name, word in words.items() if processes_of_site(self.centre.folder / site, word)}

    def wait_for_standby(self, **expected):
        for site, names in ({"site-1": set(), "site-2": {"runner"}, "site-3": set()} | expected).items():
            self.wait(lambda site=site, names=names: self.running(site) == names, f"the standby of {site}")
        self.wait(lambda: self.centre.home.standby.exists() and not self.centre.pids("flower-super"), "standby")

    def finish(self, journal):
        self.wait(lambda: load_state(journal).status in ("completed", "failed"), "the run")
        assert load_state(journal).status == "completed", load_state(journal).ended
        assert not [it.event for it in read(journal) if isinstance(it.event, events.ReplyFailed)]
        return journal

    def run(self, config):
        return self.finish(self.centre.home.runs / self.client.start_run(config=config))

    def nodes(self):
        with self.centre.home.connect() as control:
            return {node.name: node.status for node in control.nodes()}

    def log(self, site):
        return (self.centre.folder / site / "runner.log").read_text()


@pytest.fixture(scope="module")
def it(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("standby"), sites=0, control={"standby_after_s": AFTER_S})
    with contextlib.ExitStack() as stack:
        stack.callback(centre.end)
        yield Federation(centre, stack)


def test_an_idle_federation_keeps_only_what_it_needs_and_is_healthy(it):
    it.wait(lambda: it.client.fleet().counts.get("ready") == 4, "the sites")
    it.wait(lambda: set(it.nodes().values()) == {"online"}, "the nodes")
    it.wait_for_standby()
    assert it.running("site-4") == {"runner", "supernode"}
    assert httpx.get(f"http://{it.probe}/readyz", trust_env=False, timeout=60).status_code == 200
    done = fl("site", "status", "--json", home=it.centre.folder / "site-3")
    assert (done.returncode, json.loads(done.stdout)["standby"]) == (0, ["runner", "supernode"])
    assert it.client.fleet().counts == {"ready": 4}
    assert not it.client.status().troubles
    assert it.centre.home.standby.exists()  # none of this has started SuperLink


def test_a_secure_run_starts_what_it_needs_and_data_parallel_training_changes_nothing(it):
    config = {**RUN, "secagg": {"weight_cap": 500}}
    parallel = load_file(model_path(it.run(config), 1))
    assert "training data-parallel in 2 processes on cpu" in it.log("site-1")
    assert "supernode" not in it.running("site-3")
    assert not it.client.status().troubles

    site_file = it.centre.folder / "site-1" / "site.toml"
    with_ranks = site_file.read_text()
    it.wait_for_standby()
    site_file.write_text(with_ranks.replace("data_parallel = 2", "data_paralel = 1"))  # the next runner reads it
    journal = it.centre.home.runs / it.client.start_run(config=config)
    it.wait(lambda: "until site.toml is corrected" in site_file.with_name("site.log").read_text(), "the warning")
    site_file.write_text(with_ranks.replace("data_parallel = 2", ""))
    alone = load_file(model_path(it.finish(journal), 1))
    assert it.log("site-1").count("training data-parallel") == 1
    for name, values in alone.items():
        np.testing.assert_allclose(parallel[name], values, atol=1e-4)
    site_file.write_text(with_ranks)


def test_a_submission_wakes_its_sites_before_superlink_and_they_return_to_standby_without_a_message(it):
    def starts(site):
        return (it.centre.folder / site / "site.log").read_text().count("starting the runner")

    it.wait_for_standby()
    before = {site: starts(site) for site in ("site-1", "site-3")}
    it.centre.up.send_signal(signal.SIGSTOP)  # the supervisor, which would start SuperLink
    try:
        name = it.client.start_run(config={**RUN, "round": {"sites": ["site-2", "site-3"]}})
        it.wait(lambda: starts("site-3") > before["site-3"], "the runner's start")
        it.wait_for_standby()
    finally:
        it.centre.up.send_signal(signal.SIGCONT)
    it.finish(it.centre.home.runs / name)
    assert starts("site-1") == before["site-1"]


def test_a_private_run_uses_one_device_and_says_so(it):
    it.wait_for_standby()
    it.run({**RUN, "task": {"name": "digits", "network": "linear"}, "privacy": {"epsilon": 4.0}, "secagg": {}})
    assert "training on one device despite data_parallel, because the run has [privacy]" in it.log("site-1")


def test_a_site_stays_warm_during_a_run_and_a_stopped_run_ends_all_ranks(it, tmp_path):
    home, gate = it.centre.folder / "site-1", gates.Gate(it.centre.folder / "site-1", 0)
    for site in ("site-2", "site-3", "site-4"):
        gates.Gate(it.centre.folder / site)
    journal = gates.start(it.centre.home.path, tmp_path, RUN)
    it.wait(gate.is_holding, "the training")
    ranks = [rank for process in processes_of_site(home, "edge.runner") for rank in process.children()]
    it.wait(lambda: sum(isinstance(line.event, events.UpdateLanded) for line in read(journal)) == 3, "the others")
    time.sleep(2 * AFTER_S)  # the standby that must not begin
    assert it.running("site-3") == {"runner"}
    assert not it.centre.home.standby.exists()
    assert fl("run", "stop", journal.name, home=it.centre.home.path).returncode == 0
    it.wait_for_standby()
    assert not [rank for rank in ranks if rank.is_running() and rank.status() != "zombie"]


def test_a_centre_that_is_killed_in_standby_trains_again_and_returns_to_standby(it):
    it.wait_for_standby()
    it.centre.kill()
    it.centre.start()
    it.connect()
    it.finish(it.centre.home.runs / it.client.start_run(config=RUN, project="other"))
    it.wait_for_standby()
    assert it.client.fleet().counts == {"ready": 4}


def test_a_message_through_superlink_starts_the_supernode(it, tmp_path):
    """The app uses Flower's own Grid, as a ServerApp does that starts without fedfleet's launcher."""
    (tmp_path / "plain_app.py").write_text(PLAIN_APP.replace("RESULT", repr(str(tmp_path / "result.json"))))
    (tmp_path / "pyproject.toml").write_text(PYPROJECT)
    it.wait_for_standby()
    with it.centre.home.connect() as control:
        control.start_run(fab.from_directory(tmp_path), {})
    it.wait((tmp_path / "result.json").exists, "the replies")
    assert json.loads((tmp_path / "result.json").read_text()) == [[1] * 4, [2] * 4]
    both = {"runner", "supernode"}
    it.wait_for_standby(**dict.fromkeys(SITES, both))  # a SuperNode with a context is never stopped


def test_a_site_in_standby_that_stops_or_dies_goes_offline(it):
    for site in ("site-1", "site-3"):
        it.centre.sites.children[site].process.terminate()
    it.wait(lambda: all(it.centre.sites.children[site].lives == 2 for site in ("site-1", "site-3")), "the restarts")
    for site in ("site-1", "site-3"):
        it.wait((it.centre.folder / site / "runner.standby").exists, f"the standby of {site}")
    it.wait(it.centre.home.standby.exists, "the standby of SuperLink")
    it.centre.sites.stop("site-1", timeout_s=60)
    # The site does not wait for SuperLink to start, but this query does. A lease would last for at least 30 s more.
    assert it.nodes()["site-2"] == "online"
    it.wait(lambda: it.nodes()["site-1"] == "offline", "the deactivation", timeout_s=10)
    it.centre.sites.suspend("site-3")
    it.wait(lambda: it.client.site("site-3").row.label == "offline", "the dead site")
    assert it.client.site("site-2").row.condition == "ready"
