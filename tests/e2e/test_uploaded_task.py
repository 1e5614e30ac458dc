"""A project member submits a custom task from another machine, and a real federation trains and evaluates it."""

import json
import os
import subprocess
import sys

import pytest

from fl import connect
from fl.journal.event_log import load_state
from tests.support import task_projects
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.uploads import needs_confinement

pytestmark = [pytest.mark.federation, needs_confinement, pytest.mark.extended]

MODULE = "signs"

TASK = """
import os, sys
from dataclasses import dataclass
import numpy as np, torch
from fl import Task

def can_read(path):
    try:
        with open(path, "rb"):
            return True
    except PermissionError:
        return False

try:  # every process that imports this module without confinement leaves its directory here
    with open({imports!r}, "a") as file:
        file.write(os.path.dirname(os.path.abspath(__file__)) + "\\n")
except PermissionError:
    if readable := [path for path in {secrets!r} if can_read(path)]:
        raise RuntimeError(f"confined code can read {{readable}}") from None

def signs(x):
    x = torch.as_tensor(x, dtype=torch.float32).reshape(-1, 1)
    return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

@dataclass(frozen=True)
class Signs(Task):
    def model(self):
        return torch.nn.Linear(1, 2, bias=False)
    def train_data(self, site):
        return signs(np.linspace(-3, 3, 200))
    def evaluation_data(self, site):
        return signs(np.linspace(-2, 2, 40))
    def centre_data(self):
        return signs(np.loadtxt({held_out!r}))
"""

STRATEGY = f"""
from flwr.serverapp.strategy import FedAvg
try:  # as a library imports an optional dependency
    import {MODULE}
except ImportError:
    pass
"""

RUN = f"""
secagg = false
run = {{ name = "signs", rounds = 2 }}
task = {{ name = "{MODULE}:Signs" }}
training = {{ learning_rate = 0.5, epochs = 3 }}
evaluation = {{ centre_every = 2 }}
strategy = {{ name = "installed:FedAvg" }}
"""

PRIVATE_RUN = "run = { rounds = 1 }\nround = { min_online = 3 }\nsecagg = {}\nprivacy = { epsilon = 4.0 }\n"


def test_an_uploaded_task_trains_at_the_sites_and_runs_only_confined_at_the_centre(tmp_path, monkeypatch):
    (library := tmp_path / "library").mkdir()
    (library / "installed.py").write_text(STRATEGY)
    monkeypatch.setenv("PYTHONPATH", str(library), prepend=os.pathsep)
    centre = RealCentre(tmp_path, sites=3)
    try:
        centre.wait(lambda: len(online_nodes(centre.home)) == 3, "the sites")
        check(centre, tmp_path)
    finally:
        centre.end()


def check(centre, folder):
    home, laptop, imports = centre.home, folder / "laptop", folder / "imports.log"
    held_out, foreign = folder / "xray" / "held-out.txt", folder / "sepsis" / "held-out.txt"
    for file in (held_out, foreign):
        file.parent.mkdir()
        file.write_text("-1\n-2\n1\n2\n3\n")
    with home.config_file.open("a") as file:
        file.writelines(f'\n[projects.{it.parent.name}]\npaths = ["{it.parent}"]\n' for it in (foreign, held_out))
        file.write('strategies = ["installed:FedAvg"]\n')
    keys = [path for folder in (home.ca, home.secagg) for path in folder.rglob("*") if path.is_file()]
    assert keys
    secrets = [*map(str, (*keys, home.store, home.path / "control.json", foreign))]
    laptop.mkdir()
    (laptop / f"{MODULE}.py").write_text(TASK.format(imports=str(imports), secrets=secrets, held_out=str(held_out)))
    (laptop / "run.toml").write_text(RUN)

    def fl(*arguments, as_bob=False):
        control = json.loads((home.path / "control.json").read_text())
        ca = str(home.path / control["ca"])
        remote = {"FEDFLEET_SERVER": control["url"], "FEDFLEET_TOKEN_FILE": "token", "FEDFLEET_CA_FILE": ca}
        env = {**os.environ, **({key: value for key, value in remote.items() if value} if as_bob else {})}
        env["TMPDIR"] = str(laptop)  # where the submitter's own check imports the task
        argv = [sys.executable, "-P", "-m", "fl.cli", *arguments, *([] if as_bob else ["--home", str(home.path)])]
        done = subprocess.run(argv, cwd=laptop, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    fl("server", "user", "add", "bob", "--role", "operator", "--project", "xray", "--out", "token")
    fl("server", "user", "grant", "bob", "submit-code")
    name = json.loads(fl("run", "start", "run.toml", "--json", as_bob=True))["run"]
    evaluated = load_state(home.runs / name).round(2).evaluated
    assert (evaluated["centre"].num_examples, evaluated["centre"].metrics["accuracy"]) == (5, 1.0)
    assert evaluated["sites"].metrics["accuracy"] == 1.0

    result = json.loads(fl("model", "evaluate", "1", "--json"))  # by the local operator
    assert (result["rows"], result["models"][0]["metrics"]["accuracy"]) == (120, 1.0)
    with centre.client() as client:
        assert {run.project for run in client.runs()} == {"xray"}

    (laptop / "private.toml").write_text(f'{PRIVATE_RUN}task = {{ name = "{MODULE}:Signs" }}')
    name = json.loads(fl("run", "start", "private.toml", "--json", as_bob=True))["run"]
    assert 0 < load_state(home.runs / name).round(1).committed.metrics["epsilon"] <= 4

    (laptop / "weekly.toml").write_text('run = "run.toml"\ngate.sites.accuracy.at_least = 0.9\npromote = "production"')
    fl("pipeline", "apply", "weekly.toml", as_bob=True)
    with connect(home=home.path) as client:
        client.trigger_pipeline("weekly")  # by the local operator, which does not make the code trusted
        centre.wait(lambda: client.execution("weekly", 1).row.finished_s, "the execution")
        assert client.model("production").metrics["centre"]["accuracy"] == 1.0

    def importers():
        return {os.path.relpath(place, folder).split(os.sep)[0] for place in imports.read_text().splitlines()}

    assert importers() <= {"laptop"}

    # The local operator's code is trusted, and the centre imports it.
    (laptop / "run.toml").write_text(RUN.replace("installed:FedAvg", "fedavg"))
    name = json.loads(fl("run", "start", "run.toml", "--json"))["run"]
    assert load_state(home.runs / name).round(2).evaluated["centre"].num_examples == 5
    assert "server" in importers()

    # A project finds its files at the sites, at the centre and in an export, none of which runs in its directory.
    task_projects.write(laptop / "project", task_projects.FILES)
    for as_bob in (True, False):
        options = ["--set", "evaluation.centre_every=2", "--set", "secagg.clip=8.0", "--json"]
        options += ["--set", "training.momentum=0.0"]  # so that two rounds converge from any drawn seed
        started = json.loads(fl("run", "start", "project/run.toml", *options, as_bob=as_bob))
        evaluated = load_state(home.runs / started["run"]).round(2).evaluated
        assert max(evaluated[place].metrics["loss"] for place in ("centre", "sites")) < 1e-3
        assert json.loads(fl("model", "evaluate", str(started["model"]), "--json"))["rows"] == 180
    fl("model", "export", str(started["model"]), "slopes.onnx", "--code", "project")
    assert (laptop / "slopes.onnx").is_file()

    (laptop / "server.py").touch()  # as in many Flower projects
    program = "import fl, sys; print(fl.connect(home=sys.argv[1]).attach(sys.argv[2]).wait().metrics['accuracy'])"
    assert subprocess.check_output([sys.executable, "-c", program, home.path, name], cwd=laptop) == b"1.0\n"
