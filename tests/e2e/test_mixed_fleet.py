"""A revoked site drops out, and sites and centres of earlier releases get no work until they are upgraded."""

import json
import subprocess
import sys

import numpy as np
import pytest
import tomli_w

from edge.home import Home as SiteHome
from fl.errors import ConfigError
from fl.journal import events
from fl.journal.event_log import load_state, read
from fl.system.files import write_atomic
from server.processes import gateway
from tests.e2e.test_control_plane import model_of, undisturbed
from tests.support import gates, old_release
from tests.support.policies import OPEN
from tests.support.real_centre import RealCentre
from tests.support.released_centre import ReleasedCentre, output_of
from tests.support.routes import SuperLinkMessages
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

RUN = {
    "run": {"name": "mixed", "rounds": 2, "seed": 11},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 3, "quorum": 1.0},
    "evaluation": {"sites_every": 2},
    "secagg": False,
}


def train_and_simulate(centre, config):
    """Return the model of a run, and that of its simulation on the data of all sites."""
    folder = centre.folder / f"reference-{len(list(centre.folder.glob('reference-*')))}"
    folder.mkdir()
    with centre.client() as client:
        name = client.start_run(config=config)
        centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run")
        assert client.run(name).row.state == "completed", load_state(centre.home.runs / name).ended
    return model_of(centre.home.runs / name, 2), undisturbed(centre, config, folder)


def test_sites_train_the_simulated_model_and_a_revoked_site_drops_out(tmp_path):
    centre = RealCentre(tmp_path, sites=0)

    try:
        assert gateway.is_ready(centre.home.path), "the control plane is the last to answer"
        counter = SuperLinkMessages(centre.home)
        centre.start_sites({"site-1": {}, "site-2": {}, "site-3": {}})
        ours, theirs = train_and_simulate(centre, RUN)
        assert ours == theirs
        models = train_and_simulate(centre, {**RUN, "secagg": {"weight_cap": 500}})
        ours, theirs = (np.frombuffer(model, np.float32) for model in models)
        assert np.abs(ours - theirs).max() < 1e-6  # sites use stochastic rounding before masking
        with centre.home.connect() as control:
            names = {node.node_id: node.name for node in control.nodes()}
        assert counter.take() == {}

        # The round ends without the revoked site, long before its deadline and although the site is still training.
        gate = gates.gates_of(tmp_path)["site-1"]
        gate.allow(0)
        config = {**RUN, "round": {"min_online": 2, "quorum": 2, "deadline_s": 3600.0, "rejoin_s": 0.0}}
        journal = gates.start(centre.home.path, tmp_path, config)
        centre.wait(lambda: gate.reach(journal, 2), "the second round")
        assert fl("server", "site", "revoke", "site-1", home=centre.home.path).returncode == 0
        centre.wait(lambda: load_state(journal).ended, "the run")
        state = load_state(journal)
        assert state.status == "completed"
        assert [sorted(state.round(number).landed) for number in (1, 2)] == [
            sorted(names.values()),
            ["site-2", "site-3"],
        ]
        # The evaluation may still ask the site, because the run caches the list of online nodes.
        failures = [line.event for line in read(journal) if isinstance(line.event, events.ReplyFailed)]
        assert {(event.site, event.round) for event in failures} == {("site-1", 2)}
        assert [event.phase for event in failures] in (["train"], ["train", "evaluate"])
    finally:
        centre.end()


def status_of(centre, site, python=sys.executable):
    """Return what ``fl site status`` of a release shows to the site's owner."""
    argv = [python, "-P", "-m", "fl.cli", "site", "status", "--json", "--home", centre.folder / site]
    return json.loads(subprocess.run(argv, capture_output=True, text=True, check=False).stdout or "{}")


def link_log(centre, site):
    path = centre.folder / site / "link.log"
    return path.read_text() if path.exists() else ""


def online_sites(centre):
    with centre.home.connect() as control:
        return {node.name for node in control.nodes() if node.status == "online"}


def test_sites_of_the_previous_release_stay_connected_without_requests(tmp_path):
    previous = old_release.install(tmp_path / "previous", "f28274a1")
    outdated = {"site-2": {"python": previous}, "site-3": {"python": previous}}
    centre = RealCentre(tmp_path, sites=0)
    try:
        centre.start_sites({"site-1": {}, **outdated})
        with centre.client() as client:
            for site in outdated:
                centre.wait(lambda site=site: client.site(site).row.label == "needs upgrade", "its report")
                row = client.site(site).row
                assert (row.needs_upgrade, row.words) == (True, "needs an upgrade: fedfleet 0.5.0 gets no requests")
                centre.wait(lambda site=site: status_of(centre, site, previous).get("message"), "its status")
                status = status_of(centre, site, previous)
                assert status["state"] == "connected"
                assert status["message"].startswith("this site needs an upgrade")
            centre.wait(lambda: "this site needs an upgrade" in link_log(centre, "site-2"), "its log")
            for command in (["site", "list"], ["site", "show", "site-2"], ["status"]):
                assert "an upgrade" in " ".join(fl("server", *command, home=centre.home.path).stdout.split()), command

            with pytest.raises(ConfigError, match=r"site-2(,| and) site-3 need an upgrade"):
                client.start_run(config=RUN)
            name = client.start_run(config=RUN | {"round": {"sites": ["site-1"], "min_online": 1}})
            centre.wait(lambda: client.run(name).row.state == "completed", "the run without them")
            assert online_sites(centre) == {"site-1"}

        centre.start_site("late")  # which changes the roster
        for site in outdated:
            roster = SiteHome(tmp_path / site).roster
            centre.wait(lambda roster=roster: "late" in roster.read_text(), "the new roster")
            assert status_of(centre, site, previous)["crashes"] == []
        assert link_log(centre, "site-2").count("this site needs an upgrade") == 1
        centre.sites.stop("late", timeout_s=120)

        for site in outdated:
            centre.replace_site(site, sys.executable)
        centre.wait(lambda: online_sites(centre) == {"site-1", *outdated}, "the upgraded sites")
        trained, simulated = train_and_simulate(centre, RUN)
        assert trained == simulated
    finally:
        centre.end()


def test_an_older_site_is_refused_until_it_is_upgraded_directly(tmp_path, monkeypatch):
    older = old_release.install(tmp_path / "older", "4733e675")
    monkeypatch.chdir(tmp_path)  # in the repository, the old interpreter would import the current source
    centre = ReleasedCentre(tmp_path, sites=1, pythons=(older, older))
    refusal = "this site needs an upgrade: fedfleet 0.4.0 is too old to connect"
    try:
        centre.wait(lambda: "connected to" in link_log(centre, "site-1"), "the site")
        centre.stop()
        centre.pythons = (sys.executable, older)
        centre.start()
        centre.wait(lambda: refusal in status_of(centre, "site-1", older)["waits_for"], "the refusal")
        assert link_log(centre, "site-1").count(refusal) == 1
        with centre.client() as client:
            row = client.site("site-1").row
            assert (row.state, row.level, row.words) == ("active", "bad", "needs an upgrade: fedfleet 0.4.0 is refused")
            assert "1 site needs an upgrade" in fl("server", "status", home=centre.home.path).stdout
            with pytest.raises(ConfigError, match="site-1 needs an upgrade"):
                client.start_run(config=RUN)

            write_atomic(tmp_path / "token", centre.invite("new").encode(), mode=0o600)
            join = ["-m", "fl.cli", "site", "join", f"@{tmp_path}/token", "--home", tmp_path / "new"]
            refused = subprocess.run([older, "-P", *join], capture_output=True, text=True, check=False)
            assert refused.returncode
            assert refusal in " ".join(refused.stderr.split())
            output_of(sys.executable, *join)  # the token is still valid

            centre.replace_site("site-1", sys.executable)
            write_atomic(tmp_path / "site-1" / "policy.toml", OPEN)
            centre.wait(lambda: not client.site("site-1").row.needs_upgrade, "the upgraded site")
        trained, simulated = train_and_simulate(centre, RUN | {"round": {"min_online": 1}})
        assert trained == simulated
    finally:
        centre.end()


def test_a_current_site_takes_no_work_until_its_centre_is_upgraded(tmp_path, monkeypatch):
    previous = old_release.install(tmp_path / "previous", "f28274a1")
    monkeypatch.chdir(tmp_path)
    centre = ReleasedCentre(tmp_path, sites=1, pythons=(previous, sys.executable))
    step = "upgrade the centre first"
    try:
        centre.wait(lambda: step in status_of(centre, "site-1").get("waits_for", ""), "the site's refusal")
        assert step in link_log(centre, "site-1")
        centre.wait(lambda: step in centre.fl("server", "site", "list", "--json"), "its report")
        config = RUN | {"round": {"min_online": 1}}
        del config["secagg"]  # that release masks only with the table
        write_atomic(tmp_path / "site-1" / "policy.toml", OPEN)
        (tmp_path / "run.toml").write_text(tomli_w.dumps(config))
        journal = centre.home.runs / json.loads(centre.fl("run", "start", "run.toml", "--detach", "--json"))["run"]
        centre.wait(lambda: load_state(journal).sessions, "the run's start")
        with monkeypatch.context() as patch:
            patch.setattr("fl.flower.wire.access.headers", lambda ca: {})  # that release's SuperLink has no secret
            assert not online_sites(centre)

        centre.stop()
        assert not load_state(journal).initialised
        centre.pythons = (sys.executable, sys.executable)
        centre.start()
        centre.wait(lambda: load_state(journal).status == "completed", "the run")
        assert model_of(journal, 2) == undisturbed(centre, config, tmp_path)
    finally:
        centre.end()
