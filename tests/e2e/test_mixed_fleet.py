"""Sites of both routes and of every release share a round, and a current site serves an earlier centre."""

import contextlib
import json
import os
import subprocess
import sys
import tomllib
import types
from pathlib import Path

import numpy as np
import pytest
import tomli_w

from edge.fleet import skew
from fl import __version__
from fl.journal import events
from fl.journal.event_log import load_state, read
from fl.system import ports
from fl.system.files import write_atomic
from fl.system.processes import Group
from server.local import shards
from server.processes import gateway
from server.registry.registrar import Registrar
from tests.e2e.test_control_plane import model_of, undisturbed
from tests.support import gates, old_release
from tests.support.real_centre import RealCentre
from tests.support.routes import SuperLinkMessages
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

RUN = {
    "run": {"name": "mixed", "rounds": 2, "seed": 11},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 3, "quorum": 1.0},
    "evaluation": {"sites_every": 2},
}


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The interpreter of the earlier release."""
    return old_release.install(tmp_path_factory.mktemp("released"))


def train_and_simulate(centre, config):
    """Return the model of a run, and that of its simulation on the data of all sites."""
    folder = centre.folder / f"reference-{len(list(centre.folder.glob('reference-*')))}"
    folder.mkdir()
    with centre.client() as client:
        name = client.start_run(config=config)
        centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run")
        assert client.run(name).row.state == "completed", load_state(centre.home.runs / name).ended
    return model_of(centre.home.runs / name, 2), undisturbed(centre, config, folder)


@pytest.mark.timeout(1800)
def test_sites_of_every_release_share_plain_and_secure_rounds(tmp_path, monkeypatch, released):
    # The child processes of 43af465 import from the working directory, so it must not have the current source.
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")
    sites = {
        "site-1": {"python": old_release.install(tmp_path / "first", "43af465")},
        "site-2": {"python": released},
        "site-3": {"python": old_release.install(tmp_path / "third", "9738fb56")},
        "site-4": {"python": old_release.install(tmp_path / "fourth", "aa465822")},
        "site-5": {"python": old_release.install(tmp_path / "fifth", "4733e675")},
        "site-6": {},
    }
    config = {**RUN, "round": {"min_online": len(sites), "quorum": 1.0}}
    centre = RealCentre(tmp_path, sites=0)
    try:
        centre.start_sites(sites)
        trained, simulated = train_and_simulate(centre, config)
        assert trained == simulated

        trained, simulated = train_and_simulate(centre, {**config, "secagg": {"weight_cap": 500}})
        difference = np.frombuffer(trained, np.float32) - np.frombuffer(simulated, np.float32)
        assert np.abs(difference).max() < 1e-6  # sites use stochastic rounding before masking

        with contextlib.closing(Registrar(centre.home)) as registrar:
            releases = [registrar.registry.show(site).release for site in sites]
        assert releases == ["0.1.0", "0.1.0", "0.2.0", "0.3.0", "0.4.0", __version__]
        assert [release for release in releases if skew.problem(__version__, release)] == []
    finally:
        centre.end()


@pytest.mark.timeout(900)
def test_a_large_model_uses_blake3_with_the_sites_that_support_it(tmp_path):
    sites = {
        "site-1": {"python": old_release.install(tmp_path / "fifth", "4733e675")},
        "site-2": {"route": "superlink"},
        "site-3": {},
        "site-4": {},
    }
    task = {"name": "digits", "network": "mlp", "hidden": 16_000}
    training = {"max_batches": 1, "learning_rate": 0.0001}
    plain = {**RUN, "task": task, "training": training, "evaluation": {"sites_every": 1}}
    plain["round"] = {"min_online": 4, "quorum": 1.0}
    secure = {**plain, "secagg": {"weight_cap": 500}}
    newer = {**secure, "round": {"sites": ["site-2", "site-3", "site-4"], "min_online": 3, "quorum": 1.0}}
    centre = RealCentre(tmp_path, sites=0)
    try:
        (tmp_path / "site-3").mkdir()
        write_atomic(tmp_path / "site-3" / "policy.toml", "[limits]\ndownload_mbit_per_s = 20\n")
        centre.start_sites(sites)
        trained, simulated = train_and_simulate(centre, plain)
        assert trained == simulated
        for config in (secure, newer):
            trained, simulated = train_and_simulate(centre, config)
            difference = np.frombuffer(trained, np.float32) - np.frombuffer(simulated, np.float32)
            assert np.abs(difference).max() < 1e-6  # sites use stochastic rounding before masking
    finally:
        centre.end()

    journals = [path.parent for path in centre.home.runs.glob("*/events.jsonl")]
    first, mixed, new = sorted(journals, key=lambda journal: load_state(journal).created_at)
    state = load_state(first)
    with_blake3 = [site for site, landed in state.rounds[2].landed.items() if landed.digest.startswith("blake3:")]
    assert sorted(with_blake3) == ["site-3", "site-4"]
    assert state.rounds[1].evaluation.landed["site-3"].transfer_s > 0.5
    kinds = [(record.event.kind, getattr(record.event, "round", 0)) for record in read(first)]
    assert kinds.index(("round_opened", 2)) < kinds.index(("evaluated", 1))
    for journal, version in ((mixed, "v1"), (new, "v2")):
        assert [len(entry.opened) for entry in load_state(journal).rounds.values() if entry.opened] == [1, 1]
        assert f"fl-secagg-receipt/{version}" in max(journal.glob("rounds/*/receipt.json")).read_text()


def test_sites_of_both_routes_and_releases_share_rounds_and_a_revoked_site_drops_out(tmp_path, released):
    centre = RealCentre(tmp_path, sites=0)

    try:
        assert gateway.is_ready(centre.home.path), "the control plane is the last to answer"
        counter = SuperLinkMessages(centre.home)
        centre.start_sites({"site-1": {}, "site-2": {"route": "superlink"}, "site-3": {"python": released}})
        ours, theirs = train_and_simulate(centre, RUN)
        assert ours == theirs
        models = train_and_simulate(centre, {**RUN, "secagg": {"weight_cap": 500}})
        ours, theirs = (np.frombuffer(model, np.float32) for model in models)
        assert np.abs(ours - theirs).max() < 1e-6  # sites use stochastic rounding before masking
        with centre.home.connect() as control:
            names = {node.node_id: node.name for node in control.nodes()}
        assert {names[node] for node in counter.take()} == {"site-2", "site-3"}

        with centre.client() as client:
            name = client.start_run(config={**RUN, "run": {"rounds": 2, "site_state": True}})
            centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run with site state")
        refused = load_state(centre.home.runs / name)
        assert "needs a newer release of fedfleet at site-3" in refused.ended.reason
        assert not refused.round(1).opened

        # The earlier release has no wide encoding for buffers. It takes part all the same, and the run names it.
        code = tmp_path / "buffers"
        code.mkdir()
        source = Path(gates.__file__).with_name("unscaled_tasks.py").read_text()
        (code / "unscaled_tasks.py").write_text(source.replace("from fl import", "from fl.tasks.base import"))
        (code / "run.toml").write_text(tomli_w.dumps({**RUN, "task": {"name": "unscaled_tasks:Series"}, "secagg": {}}))
        done = fl("run", "start", code / "run.toml", home=centre.home.path)
        assert done.returncode == 0, done.stderr
        assert "site-3 must run fedfleet 0.3.0" in " ".join((done.stdout + done.stderr).split())

        # The round ends without the revoked site, long before its deadline and although the site is still training.
        gate = gates.gates_of(tmp_path)["site-1"]
        gate.allow(0)
        config = {**RUN, "round": {"min_online": 2, "quorum": 2, "deadline_s": 3600.0, "rejoin_s": 0.0}}
        journal = gates.start(centre.home.path, tmp_path, config)
        centre.wait(lambda: gate.reach(journal, 2), "the second round")
        assert fl("site", "revoke", "site-1", home=centre.home.path).returncode == 0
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


@pytest.mark.parametrize("commit", ["47a502a", "4733e675"])
def test_a_current_site_trains_for_a_centre_of_an_earlier_release(tmp_path, commit):
    released = old_release.install(tmp_path / "released", commit)
    home, site, address = tmp_path / "server", tmp_path / "site-1", f"127.0.0.1:{ports.free_port()}"
    config = {**RUN, "round": {"min_online": 1}}

    def command(*arguments):
        return [released, "-P", "-m", "fl.cli", *map(str, arguments), "--home", str(home)]

    def output(*arguments):
        done = subprocess.run(command(*arguments), capture_output=True, text=True, timeout=400)
        assert done.returncode == 0, done.stderr
        return done.stdout

    output("server", "init", "--address", address, "--listen", address, "--roster-key-here", "--approval", "automatic")
    settings = tomllib.loads((home / "server.toml").read_text())
    settings.setdefault("control", {})["listen"] = "127.0.0.1:0"
    (home / "server.toml").write_text(tomli_w.dumps(settings))
    (site / "data").mkdir(parents=True)
    shards.write(shards.ShardsConfig(task="digits"), [site / "data"])
    (site / "site.toml").write_text(
        tomli_w.dumps({"id": site.name, "gateways": [address], "data_dir": str(site / "data")})
    )
    write_atomic(site / "token", output("site", "add", site.name), mode=0o600)
    (tmp_path / "run.toml").write_text(tomli_w.dumps(config))
    with Group() as group:
        group.start("centre", command("server", "up"), env=os.environ, log=tmp_path / "centre.log")
        group.wait((home / "control.json").exists, what="the centre", timeout_s=400, say=print)
        argv = [sys.executable, "-m", "fl.cli", "site", "run", "--home", str(site), "--token", f"@{site}/token"]
        group.start("site", argv, env=os.environ, log=site / "site.log")
        name = json.loads(output("run", "start", tmp_path / "run.toml", "--json"))["run"]
    assert model_of(home / "runs" / name, 2) == undisturbed(types.SimpleNamespace(folder=tmp_path), config, tmp_path)
