"""Secure aggregation on real SuperLink and SuperNodes: a run file and a Flower app, and a site that is killed."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import tomli_w

from fl import connect
from fl.arrays import ArrayFile
from fl.errors import FLError
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state, read
from fl.secagg.documents import text_of
from tests.support import gates, zoo, zoo_reference
from tests.support.up import FL, Up, fl, processes_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, pytest.mark.guarantee]

APP = Path(__file__).parents[2] / "examples" / "secagg_app"
RUN_FILE = """
[run]
name = "hidden"
rounds = 3
[task]
name = "digits"
network = "mlp"
[round]
min_online = 4
deadline_s = 180.0
work = "equal_time"
[evaluation]
sites_every = 1
[secagg]
weight_cap = 500
"""
CRASHING = """
import os, pathlib
from fl.journal import events, event_log
from fl.strategies import FedAvg

class Strategy(FedAvg):
    pass

def append(self, event, append=event_log.Journal.append):
    marker = pathlib.Path({marker!r})
    if isinstance(event, events.StageClosed) and (event.round, event.stage) == (1, "unmask") and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), 9)
    append(self, event)

event_log.Journal.append = append
"""
"""A strategy whose module kills the ServerApp once, when the sites have unmasked but the journal does not say so."""


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    """Four sites: three shares unmask, one site may drop."""
    federation = Up(tmp_path_factory.mktemp("secure") / "home", "--num-sites", "4", "--task", "digits")
    yield federation
    federation.end()


def kill(site: str, home: Path) -> None:
    """Kill a site abruptly, as a power cut would. ``fl up`` then restarts it."""
    (number,) = [pid for pid, line in processes_of(home).items() if f" site run --home {home}/sites/{site} " in line]
    os.kill(number, signal.SIGKILL)


def verified(receipt: Path, roster: Path, *arguments: str) -> str:
    argv = [FL, "run", "verify", str(receipt), "--roster", str(roster), *arguments]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return " ".join(done.stdout.split())


def test_a_run_with_secure_aggregation_survives_a_dropout_and_its_receipts_verify(running: Up, tmp_path: Path) -> None:
    home = running.home
    gate = gates.gates_of(home / "sites")["site-4"]
    gate.allow(0)
    journal = gates.start(home, tmp_path, tomllib.loads(RUN_FILE))
    wait_until(lambda: gate.reach(journal, 2), timeout_s=300)
    kill("site-4", home)
    wait_until(lambda: load_state(journal).committed_rounds >= 2, timeout_s=300)
    gate.allow()
    wait_until(lambda: load_state(journal).ended is not None, timeout_s=500)
    state = load_state(journal)
    assert state.status == "completed", state.ended
    survivors = [entry.sum.survivors for entry in state.rounds.values() if entry.sum]
    assert survivors[0] == ("site-1", "site-2", "site-3", "site-4")
    assert survivors[1] == ("site-1", "site-2", "site-3")
    assert state.rounds[1].opened[0].effort == {}
    assert state.rounds[2].opened[0].effort.keys() == {"site-1", "site-2", "site-3", "site-4"}
    assert 0 < state.rounds[1].evaluated["sites"].metrics["accuracy"] <= 1
    kinds = {type(line.event) for line in read(journal)}
    assert not kinds & {events.UpdateLanded, events.EvaluationLanded}
    assert not list(journal.rglob("update-site*"))

    # The roster is stored next to the receipt. The roster signing key is the one that the site has pinned.
    site, receipt = home / "sites" / "site-2" / "secagg", journal / "rounds" / "0002" / "receipt.json"
    roster, authority = receipt.with_name("roster.json"), ("--authority", str(site / "authority.pub"))
    words = verified(receipt, roster, *authority)
    assert "Proved: 4 of them signed" not in words
    assert "that the sum covers exactly these 3 sites: site-1, site-2, site-3" in words
    assert "Not proved: that the updates were honest" in words
    kept = sorted((site / "receipts").glob("*-round-[1-9]*"))  # later queries have round 0
    assert len(kept) == 3
    assert "The receipt of site site-2 is about round 2" in verified(kept[1], roster, *authority)


def test_a_server_killed_during_unmasking_resumes_and_sites_unmask_once_a_round(running: Up, tmp_path: Path) -> None:
    home = running.home
    wait_until(lambda: all_online(home), timeout_s=180, tick_s=0.2)
    (tmp_path / "crashing.py").write_text(CRASHING.format(marker=str(tmp_path / "crashed")))
    text = RUN_FILE.replace("rounds = 3", "rounds = 1").replace("hidden", "killed")
    (tmp_path / "run.toml").write_text(text + '[strategy]\nname = "crashing:Strategy"\n')
    done = fl("run", "start", tmp_path / "run.toml", "--json", home=home)
    assert done.returncode == 0, done.stderr
    journal = Path(json.loads(done.stdout)["journal"])
    state = load_state(journal)
    assert (state.status, state.sessions) == ("completed", 2)
    assert state.spent == len(state.rounds[1].opened) - 1
    receipts = sorted((home / "sites" / "site-1" / "secagg" / "receipts").iterdir())
    ours = [json.loads(json.loads(text_of(path.read_bytes()))["config"]) for path in receipts]
    rounds = [config["round"] for config in ours if config["run_id"].startswith("killed ")]
    assert len(rounds) == len(set(rounds)) >= 1


def test_any_flower_app_has_secure_aggregation_with_a_line_at_each_end(running: Up, tmp_path: Path) -> None:
    wait_until(lambda: all_online(running.home), timeout_s=180, tick_s=0.2)
    options = ("-c", "rounds=2", "-c", f"receipts={tmp_path / 'receipts'}")
    done = fl("run", "start", "--app", APP, *options, home=running.home)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "the line has slope" in done.stdout
    from server.processes import discovery

    roster = Path(discovery.read(running.home)["secagg"]) / "roster.json"
    receipts = sorted((tmp_path / "receipts").iterdir())
    assert len(receipts) == 2
    assert "exactly these 4 sites" in verified(receipts[-1], roster)


@pytest.mark.parametrize("task", ["Scans", "Series"])
def test_batch_normalisation_on_unscaled_inputs_matches_the_unmasked_run(running, tmp_path, task):
    wait_until(lambda: all_online(running.home), timeout_s=180, tick_s=0.2)
    shutil.copy(Path(gates.__file__).with_name("unscaled_tasks.py"), tmp_path)
    tables = {
        "task": {"name": f"unscaled_tasks:{task}"},
        "run": {"rounds": 3, "seed": 1},
        "training": {"batch_size": 8, "learning_rate": 0.02},
        "round": {"sites": ["site-1", "site-2", "site-3"], "min_online": 3, "quorum": 3},
    }
    models = []
    for secagg in ({"secagg": False}, {}):
        (tmp_path / "run.toml").write_text(tomli_w.dumps(tables | secagg))
        done = fl("run", "start", tmp_path / "run.toml", "--json", home=running.home)
        assert done.returncode == 0, done.stderr
        journal = Path(json.loads(done.stdout)["journal"])
        assert load_state(journal).warnings == []
        with ArrayFile(model_path(journal, 3)) as file:
            models.append(file.vector_P.copy())
    assert models[0].max() > 1e4
    np.testing.assert_allclose(models[1], models[0], rtol=1e-4, atol=1e-5)


def submit_from_zoo(running, name, overrides):
    wait_until(lambda: all_online(running.home), timeout_s=180, tick_s=0.2)
    (folder := running.home.parent / "zoo").mkdir(exist_ok=True)
    shutil.copy(zoo.__file__, folder)
    tables = 'round = { min_online = 4, quorum = 4 }\ncode.requirements = ["transformers", "lightning"]'
    (folder / "run.toml").write_text(f'task.name = "zoo:{name}"\n{tables}')
    overrides = zoo_reference.SETTINGS | overrides
    return connect(home=running.home).submit(folder / "run.toml", rounds=zoo_reference.ROUNDS, overrides=overrides)


@pytest.mark.parametrize(("name", "is_secure"), [("lazy", True), ("lstm", False), ("resnet", False)])
def test_a_deployed_model_of_the_zoo_matches_plain_fedavg(running, name, is_secure):
    overrides = {} if is_secure else {"secagg": False}
    model = submit_from_zoo(running, name, overrides).wait(quiet=True).model()
    zoo_reference.assert_matches(name, model, is_secure=is_secure)


def test_sites_refuse_a_model_that_cannot_be_private_before_the_first_round(running):
    private = {"secagg": {}, "privacy.epsilon": 4.0, "privacy.clip": 0.5, "strategy.name": "fedavg"}
    run = submit_from_zoo(running, "resnet", private | {"training.epochs": 1})
    with pytest.raises(FLError, match="mixes records"):
        run.wait(quiet=True)
    assert not load_state(next(running.home.glob(f"**/runs/{run.name}"))).round(1).opened


def all_online(home: Path) -> bool:
    """Whether SuperLink sees all four sites. A killed site can reconnect after a minute."""
    from server.processes import discovery

    with discovery.connect(home) as control:
        return [node.status for node in control.nodes()].count("online") == 4
