"""A centre's state directory is restored from a backup and moved after a crash. Runs resume and no state is lost."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import tomli_w

from fl.journal.event_log import load_state
from fl.system.files import write_atomic
from fl.system.files.digests import file_digest
from server.client import Client
from server.home import Home
from server.store.backends import VARIABLE
from tests.e2e.test_control_plane import hold, model_of, start_held, undisturbed, until
from tests.support.portability import like_macos
from tests.support.real_centre import RealCentre
from tests.support.stored_paths import occurrences
from tests.support.up import FL, fl

pytestmark = [pytest.mark.federation, pytest.mark.timeout(1200), pytest.mark.extended]

HIDDEN = {
    "run": {"name": "hidden", "rounds": 1, "seed": 11},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 3, "quorum": 1.0, "deadline_s": 180.0},
    "evaluation": {"sites_every": 0},
    "secagg": {"weight_cap": 500},
}
TRIAL = {
    "run": {"name": "trial", "rounds": 8, "seed": 11},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 3, "quorum": 1.0},
    "evaluation": {"sites_every": 0},
    "secagg": False,
}
EXAMPLES = Path(__file__).parents[2] / "examples"
CONTROL = "server/control.json"
"""Programs need an absolute path in it. The centre rewrites it when it starts, and removes it when it stops."""
TRANSIENT = (CONTROL, "site-*/inbox/contexts/*", "site-*/runner/*.parcel")
"""The site's files hold the node config on its way to a task. It removes them when it starts and stops."""
UPLOADED_TASK = """
from dataclasses import dataclass
import numpy as np, torch
from fl import Task

def signs(x):
    x = torch.as_tensor(x, dtype=torch.float32).reshape(-1, 1)
    return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

@dataclass(frozen=True)
class Signs(Task):
    held_out: str = ""

    def model(self):
        return torch.nn.Linear(1, 2)
    def train_data(self, site):
        return signs(np.linspace(-3, 3, 20))
    def evaluation_data(self, site):
        return signs(np.linspace(-2, 2, 20))
    def centre_data(self):
        return signs(np.loadtxt(self.held_out))
"""


def output_of(*words: str, home: Home) -> str:
    """Run a command that must succeed and return its output."""
    done = fl(*words, home=home.path)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("store", ["sqlite", "postgresql"])
def test_a_centre_resumes_after_a_restore_and_after_a_move(tmp_path, monkeypatch, request, store):
    databases = request.getfixturevalue("postgres") if store == "postgresql" else None
    if databases:
        monkeypatch.setenv(VARIABLE, databases.database())
    centre = RealCentre(tmp_path, sites=3, control={"max_concurrent_runs": 1})
    first, restored, moved = centre.home, Home(tmp_path / "restored"), Home(tmp_path / "moved")
    try:
        with centre.client() as client:
            hidden = client.start_run(config=HIDDEN)
        until(centre, hidden, lambda run: run.state == "completed", timeout_s=600)
        with centre.client() as client:
            (made,) = centre.wait(client.models, "the model")
            client.set_alias("production", made.number)
            client.add_user("ada", "viewer", ["*"])
            trial, gate = start_held(centre, TRIAL, tmp_path)
            later = {"name": "later", "rounds": 1, "initial_model": f"models/{made.number}.safetensors"}
            later = client.start_run(config={**TRIAL, "run": later}, priority=-1)
        hold(centre, trial, gate, 2)
        until(centre, trial, lambda run: run.rounds_done >= 1)
        output_of("server", "backup", str(tmp_path / "centre.backup"), "--journals", "none", home=first)
        centre.crash()
        assert "interrupted" in output_of("run", "list", home=first)
        assert "ada" in output_of("server", "user", "list", home=first)
        output_of("server", "audit", "verify", home=first)

        if databases:
            monkeypatch.setenv(VARIABLE, databases.database())
        output_of("server", "restore", str(tmp_path / "centre.backup"), "--confirm", home=restored)
        logged = output_of("run", "log", hidden, home=first)
        assert "round 1" in logged
        assert output_of("run", "log", hidden, home=restored) == logged
        shutil.copytree(first.runs, restored.runs)
        shutil.move(first.path, tmp_path / "gone")
        centre.home = restored
        centre.start()
        hold(centre, trial, gate, 5)
        centre.crash()
        gate.allow()

        shutil.move(restored.path, moved.path)
        centre.home = moved
        centre.start()
        for name in (trial, later):
            until(centre, name, lambda run: run.state == "completed", timeout_s=600)
        output_of("model", "download", "production", str(tmp_path / "production"), home=moved)
        assert file_digest(tmp_path / "production") == made.digest
        assert load_state(moved.runs / later).initialised.digest == made.digest
        assert "ada" in output_of("server", "user", "list", home=moved)
        output_of("server", "audit", "verify", home=moved)
        assert output_of("run", "log", hidden, home=moved) == logged
        round_ = moved.runs / hidden / "rounds" / "0001"
        receipts = [round_ / "receipt.json", *tmp_path.glob("site-*/secagg/receipts/*.json")]
        assert len(receipts) == 4
        for receipt in receipts:
            argv = [FL, "run", "verify", receipt, "--roster", round_ / "roster.json"]
            subprocess.run([*argv, "--authority", moved.secagg / "authority.pub"], check=True)
        assert model_of(moved.runs / trial, 8) == undisturbed(centre, TRIAL, tmp_path)
    finally:
        centre.end()


def test_no_file_has_the_path_of_its_state_directory_so_a_centre_and_its_sites_can_be_moved(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    (old := tmp_path / "old").mkdir()
    centre, sites = (
        RealCentre(old, sites=0),
        {f"site-{number}": {"data_dir": "$STATE_DIR/data"} for number in (1, 2, 3)},
    )
    try:
        centre.start_sites(sites)
        trained, failed = run_everything(centre, tmp_path)
        centre.log.rename(tmp_path / "up.log")  # the test's own copy of the centre's stderr
        centre.log = tmp_path / "up.log"
        assert occurrences(old, old, skip=TRANSIENT) == []

        # Sites are down, so that the evaluations start but get no reply.
        for site in sites:
            centre.sites.stop(site)
        with centre.client() as client:
            model = next(model for model in client.models() if model.run == trained)
            measure = {"question": "evaluation", "models": [model.path], "metrics": ["accuracy"]}
            evaluation = client.start_run(config={"task": TRIAL["task"], "measure": measure})
            shutil.copy(centre.home.path / model.path, lost := centre.home.models / "lost.safetensors")
            orphan = client.start_run(config={"task": TRIAL["task"], "measure": {**measure, "models": [str(lost)]}})
        for name in (evaluation, orphan):
            until(centre, name, lambda run: load_state(centre.home.runs / run.name).sessions)
        centre.crash()
        lost.unlink()
        assert occurrences(old, old, skip=(CONTROL,)) == []

        centre.folder = old.rename(tmp_path / "new")
        centre.home = Home(centre.folder / "server")
        assert "the app gave up in $STATE_DIR/runs/" in output_of("run", "log", failed, home=centre.home)
        centre.start()
        for site in sites:
            argv = [str(FL), "site", "run", "--home", str(centre.folder / site)]
            centre.sites.start(site, argv, env=os.environ, log=centre.folder / site / "site.log")
        assert finished(centre, evaluation).state == "completed"
        ended = finished(centre, orphan)
        assert ended.state == "failed"
        assert "measure.models: no such file: $STATE_DIR/models/lost.safetensors" in ended.reason
        lines = output_of("run", "log", orphan, "--timestamps", "--follow", home=centre.home).splitlines()
        assert all(re.match(r"\d{4}-\d\d-\d\dT[\d:.]+Z ", line) for line in lines)
        attempts = "\n".join(lines).split("was resumed ---")
        has_failed = ["no such file: $STATE_DIR/models/lost.safetensors" in attempt for attempt in attempts]
        assert has_failed == [False] * max(1, len(attempts) - 1) + [True]
        assert occurrences(centre.folder, tmp_path, skip=TRANSIENT) == []
    finally:
        centre.end()


def finished(centre, name):
    return until(centre, name, lambda run: run.state in ("completed", "failed") and run, timeout_s=600)


def run_everything(centre, folder):
    """Run every kind of run, and return the names of a training run and of a Flower app that failed."""
    home, one_round = centre.home, {**TRIAL, "run": {"name": "first", "rounds": 1}}
    (held_out := home.path / "held-out" / "signs.txt").parent.mkdir()
    held_out.write_text("-1\n1\n")
    with home.config_file.open("a") as file:
        file.write('\n[projects.default]\npaths = ["held-out"]\n')
    (folder / "signs.py").write_text(UPLOADED_TASK)
    own_task = {
        "run": {"rounds": 1},
        "task": {"name": "signs:Signs", "held_out": str(held_out)},
        "evaluation": {"centre_every": 1},
    }
    (folder / "signs.toml").write_text(tomli_w.dumps(own_task))
    shutil.copytree(EXAMPLES / "secagg_app", broken := folder / "broken")
    with (broken / "secagg_app" / "server.py").open("a") as file:
        file.write("\nimport os\nraise RuntimeError(f'the app gave up in {os.getcwd()}')\n")

    with centre.client() as client:
        client.add_user("bob", "operator", ["default"])
        client.set_permission("bob", "submit-code", is_granted=True)
        write_atomic(folder / "token", client.add_token("bob", "laptop", 1).secret, mode=0o600)
        control = json.loads((home.path / "control.json").read_text())
        ca = home.path / control["ca"]
        trained = client.start_run(config=one_round)
        assert finished(centre, trained).state == "completed"
        (model,) = centre.wait(client.models, "the model")
        client.set_alias("production", model.number)
        warm = {"name": "warm", "rounds": 1, "initial_model": f"models/{model.number}.safetensors"}
        names = [client.start_run(config={**HIDDEN, "run": warm})]
        names.append(client.start_run(config={"task": TRIAL["task"], "measure": {"question": "statistics"}}))
        names.append(client.start_app(EXAMPLES / "secagg_app", {"rounds": 1}))
        failed = client.start_app(broken)
    with Client.at(control["url"], folder / "token", ca=ca) as bob:
        names.append(bob.start_app(EXAMPLES / "secagg_app", {"rounds": 1}))
    start = [FL, "run", "start", folder / "signs.toml", "--detach", "--json"]
    for options in (["--home", home.path], ["--server", control["url"], "--token-file", folder / "token", "--ca", ca]):
        names.append(json.loads(subprocess.check_output([*start, *options], env=like_macos()))["run"])
    for name in names:
        run = finished(centre, name)
        assert run.state == "completed", run.reason
    assert finished(centre, failed).state == "failed"
    output_of("model", "evaluate", "production", home=home)
    output_of("server", "backup", str(home.path / "centre.backup"), home=home)
    return trained, failed
