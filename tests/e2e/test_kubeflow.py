"""The Kubeflow example and its page: compiled to YAML, and executed by kfp's local runner against a real federation."""

import json
import subprocess

import pytest
import yaml

from server.client import Client
from tests.support import kubeflow
from tests.support.kubeflow import EXAMPLE
from tests.support.real_centre import RealCentre
from tests.support.sessions import Session, steps

pytestmark = [pytest.mark.federation, pytest.mark.extended]


PAGE = "docs/how-to/automate-retraining.md#use-kubeflow-pipelines"

CUSTOM_TASK = {
    "run.toml": 'secagg = false\nrun.rounds = 1\ntask.name = "signs:Signs"\n'
    "training = {learning_rate = 0.5, epochs = 3}\n[code]\n",
    "nets/line.py": "import torch\ndef line():\n    return torch.nn.Linear(1, 2, bias=False)\n",
    "signs.py": """
from dataclasses import dataclass
import torch
from fl import Task
from fl.tasks import ServingModule
from nets.line import line

@dataclass(frozen=True)
class Signs(Task):
    def model(self):
        return line()
    def train_data(self, site):
        x = torch.linspace(-3, 3, 200).reshape(-1, 1)  # 'größer' than "0" is class 1
        return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())
    def evaluation_data(self, site):
        inputs, targets = self.train_data(site).tensors
        return torch.utils.data.TensorDataset(inputs * 1.001, targets)
    def serving_module(self, model):
        return ServingModule.from_example(model, torch.zeros(1))
""",
}


def test_no_task_is_cached_and_only_the_release_has_the_signing_key(tmp_path):
    compiled = tmp_path / "pipeline.yaml"
    subprocess.run([kubeflow.python(), "-B", EXAMPLE / "pipeline.py", compiled], check=True)
    spec, platform = yaml.safe_load_all(compiled.read_text())
    graphs = [part["dag"]["tasks"] for part in (spec["root"], *spec["components"].values()) if "dag" in part]
    tasks = {name: task for graph in graphs for name, task in graph.items() if "condition" not in name}
    assert {name: task["cachingOptions"] for name, task in tasks.items()} == {"train": {}, "promote": {}, "release": {}}
    executors = platform["platforms"]["kubernetes"]["deploymentSpec"]["executors"]
    assert {name: [volume["secretName"] for volume in one["secretAsVolume"]] for name, one in executors.items()} == {
        "exec-train": ["fl-access"],
        "exec-promote": ["fl-access"],
        "exec-release": ["fl-access", "fl-release-key"],
    }


def test_a_model_that_passes_the_gate_is_released_and_one_that_fails_is_not(tmp_path, monkeypatch):
    (tmp_path / "kfp-env").symlink_to(kubeflow.python().parents[1])
    session = Session(tmp_path, monkeypatch)
    (execute,) = [command for command, _ in steps(PAGE) if "run_locally.py" in command]
    as_in_a_secret_volume = {execute: lambda: session.prepare("chmod 644 access/token release.key")}
    try:
        session.follow(PAGE, without=["python -m venv", "kfp-env/bin/pip"], before=as_in_a_secret_volume)
        with Client.of_home(tmp_path / ".fedfleet" / "server") as client:
            serving = client.serving("production")
            (release,) = serving.releases
            assert (release.model, release.state) == (1, "completed")
            assert [site.active for site in serving.sites] == [release.number] * 3

            # The page's last command trained model 2. Repeating it is what a retried train task does.
            *_, (start, _) = steps(PAGE)
            again = subprocess.run([*start.split(), "--json"], capture_output=True, text=True, check=True)
            assert json.loads(again.stdout)["model"] == 2

            # The run file is the same, so a cached task or a constant idempotency key would yield model 1 again.
            (tmp_path / "gate.toml").write_text("[against.accuracy]\nat_least = 0.5\n")
            log = session.prepare(f"{execute} --gate gate.toml")
            aliases = {model.number: model.aliases for model in client.models()}
            assert aliases == {1: ("production",), 2: (), 3: ()}, log
            assert [row.number for row in client.serving("production").releases] == [release.number]
    finally:
        session.end()


def test_a_custom_task_is_trained_and_released_from_the_text_of_its_files(tmp_path, monkeypatch):
    for name, text in CUSTOM_TASK.items():
        (tmp_path / "task" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "task" / name).write_text(text)
    session = Session(tmp_path, monkeypatch)
    centre = RealCentre(tmp_path)
    try:
        url = json.loads((centre.home.path / "control.json").read_text())["url"]
        python = f"{kubeflow.python()} -B"
        session.prepare("mkdir access && cp server/control/authorities.pem access/ca.crt && fl model key release.key")
        session.prepare("fl server user add kfp --role operator --grant submit-code --out access/token --home server")
        session.prepare(f"{python} {EXAMPLE}/pipeline.py pipeline.yaml")
        options = f"--server {url} --access-dir access --key release.key --run task/run.toml"
        session.prepare(f"{python} {EXAMPLE}/run_locally.py pipeline.yaml {options} --code signs.py nets/line.py")

        # A retry has the same files in another temporary directory.
        session.prepare("cp -r task retry")
        options = f"--server {url} --ca access/ca.crt --token-file access/token --idempotency-key same"
        first = subprocess.check_output(f"fl run start {tmp_path}/task/run.toml {options} --json".split())
        second = subprocess.check_output(f"fl run start {tmp_path}/retry/run.toml {options} --json".split())
        assert json.loads(first)["model"] == json.loads(second)["model"] == 2
        with centre.client() as client:
            assert [release.model for release in client.serving("production").releases] == [1]
    finally:
        centre.end()
        session.end()
