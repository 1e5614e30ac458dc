"""A remote user's base model reaches sites' processes and a task pod."""

import contextlib
import json
import os
import shutil
import subprocess
import sys

import pytest
import tomli_w
import torch
from safetensors.torch import load_file, save_file

from edge.home import Home
from edge.owner.approvals import pending
from fl.journal import checkpoint
from fl.journal.event_log import load_config, load_state
from fl.system.files import write_atomic
from fl.tasks.weights.sent_base import digest_of
from tests.fl.tasks.builtin.test_chat import ROWS, base, write  # noqa: F401
from tests.fl.tasks.builtin.test_images_base import save
from tests.support.local_pods import LocalPods
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = ("site-1", "site-2", "site-3")
ACCEPTING = 'version = 3\n[apps]\nallow = "any"\nsent_bases = true\n'
TASK = """
from dataclasses import dataclass
from pathlib import Path
import torch
from safetensors.torch import load_file
from fl import Task

def signs(rows, number=0):
    x = torch.randn(rows, 300, generator=torch.Generator().manual_seed(rows + number))
    return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

@dataclass(frozen=True)
class Probe(Task):
    base: Path

    def __post_init__(self):
        assert self.base.read_bytes()
    def model(self):
        encoder = torch.nn.Linear(300, 300).requires_grad_(False)
        encoder.load_state_dict(load_file(self.base))
        return torch.nn.Sequential(encoder, torch.nn.Linear(300, 2))
    def train_data(self, site):
        return signs(64, int(site.id[-1]))
    def evaluation_data(self, site):
        return signs(40, int(site.id[-1]))
    def centre_data(self):
        return signs(20)
"""


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sent")
    with contextlib.ExitStack() as stack:
        pods = stack.enter_context(contextlib.closing(LocalPods(folder / "pods")))
        environment = stack.enter_context(pytest.MonkeyPatch.context())
        environment.setenv("KUBECONFIG", str(pods.kubeconfig))
        environment.setenv("HF_HUB_OFFLINE", "1")
        environment.setenv("FEDFLEET_CACHE", str(folder / "cache"))
        centre = RealCentre(folder, sites=0)
        stack.callback(centre.end)
        centre.start_site("site-1")
        centre.start_site("site-2", pods=pods.config_for(folder / "site-2"))
        centre.start_site("site-3")
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        user = ["server", "user", "add", "bob", "--role", "operator", "--project", "xray", "--out", folder / "token"]
        fl(*user, "--home", centre.home.path)
        fl("server", "user", "grant", "bob", "submit-code", "--home", centre.home.path)
        yield centre


def fl(*arguments, cwd=None, env=None):
    argv = [sys.executable, "-P", "-m", "fl.cli", *map(str, arguments)]
    done = subprocess.run(argv, cwd=cwd, env={**os.environ, **(env or {})}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def bob(centre, tmp_path):
    """Run a command as the remote user."""
    control = json.loads((centre.home.path / "control.json").read_text())
    env = {
        "FEDFLEET_SERVER": control["url"],
        "FEDFLEET_TOKEN_FILE": str(centre.folder / "token"),
        "FEDFLEET_CA_FILE": str(centre.home.path / control["ca"]),
        "FEDFLEET_CACHE": str(tmp_path / "cache"),
    }
    return lambda *arguments: fl(*arguments, cwd=tmp_path, env=env)


@pytest.fixture
def submit(bob, tmp_path):
    def start(task, **tables):
        config = {
            "run": {"rounds": 2, "seed": 1, "send_base": True},
            "round": {"min_online": 3, "quorum": 3, "attempts": 1},
        }
        (tmp_path / "run.toml").write_text(tomli_w.dumps({**config, "task": task, **tables}))
        return json.loads(bob("run", "start", "run.toml", "--detach", "--json"))["run"]

    return start


@pytest.fixture
def probe(tmp_path):
    (tmp_path / "probe.py").write_text(TASK)
    save_file(torch.nn.Linear(300, 300).state_dict(), tmp_path / "encoder.safetensors", {"test": tmp_path.name})
    return {"name": "probe:Probe", "base": "encoder.safetensors"}


def set_policies(centre, policy):
    for site in SITES:
        write_atomic(centre.folder / site / "policy.toml", policy)


def finish(centre, name, state="completed"):
    with centre.client() as client:
        centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run")
        run = client.run(name)
    assert run.row.state == state, run.row.words
    return run


def downloads(centre, name):
    """Return how often each site has downloaded a run's base."""
    digest = digest_of(load_config(centre.home.runs / name)["task"])
    logs = [(centre.folder / site / "link.log").read_text() for site in SITES]
    return [log.count(f"downloaded the model {digest[:16]}") for log in logs]


def final_model(journal):
    return load_file(checkpoint.model_path(journal, 2))


def test_a_chat_model_is_reviewed_then_downloaded_once_for_a_secure_run_and_its_evaluation(
    centre, bob, submit, request, tmp_path
):
    set_policies(centre, "version = 3\n")
    for site in SITES:
        rows = [[{"role": "user", "content": f"Bed {number}?"}, ROWS[0][2]] for number in range(100)]
        write(centre.folder / site / "data" / "chats.jsonl", rows)
    shutil.copytree(request.getfixturevalue("base"), tmp_path / "model")
    (tmp_path / "model" / "modeling.py").write_text("raise SystemExit")
    name = submit({"name": "text", "base": "model", "text": "messages", "chat": True}, secagg={})
    shutil.rmtree(tmp_path / "model")
    homes = [Home(centre.folder / site) for site in SITES]
    centre.wait(lambda: all(map(pending, homes)), "the studies")
    assert downloads(centre, name) == [0, 0, 0]
    for home in homes:
        (study,) = pending(home)
        review = fl("site", "study", "show", study.id, "--home", home.path)
        assert "{% for m in messages %}" in review
        assert "modeling.py" not in review
        fl("site", "study", "approve", study.id, "--until", "2999-01-01", "--accept-risk", "--home", home.path)
    run = finish(centre, name)
    assert json.loads(bob("model", "evaluate", max(run.models), "--json"))["rows"] > 0
    assert downloads(centre, name) == [1, 1, 1]


def test_a_custom_task_resumes_once_the_policies_accept_its_base_and_equals_its_simulation(
    centre, bob, submit, probe, tmp_path
):
    set_policies(centre, 'version = 3\n[apps]\nallow = "any"\n[approvals]\nenabled = false\n')
    name = submit(probe, training={"batch_size": 64}, evaluation={"centre_every": 2}, code={})
    finish(centre, name, "failed")
    journal = centre.home.runs / name
    assert "apps.sent_bases" in load_state(journal).ended.reason
    assert downloads(centre, name) == [0, 0, 0]
    set_policies(centre, ACCEPTING)
    bob("run", "resume", name, "--detach")
    finish(centre, name)
    assert downloads(centre, name) == [1, 1, 1]
    assert load_state(journal).initialised.parameters == 2 * 300 + 2
    assert load_state(journal).round(2).evaluated["centre"].num_examples == 20
    bob("sim", "run", "run.toml", "--num-sites", 3, "--mode", "sequential", "--out", "simulated")
    torch.testing.assert_close(final_model(journal), final_model(tmp_path / "simulated"))
    assert torch.equal(final_model(journal)["0.weight"], load_file(tmp_path / "encoder.safetensors")["weight"])


def test_private_runs_personalised_models_and_pipelines_share_one_download(centre, bob, submit, probe, tmp_path):
    set_policies(centre, ACCEPTING)
    name = submit(probe, personalisation={"method": "finetune"})
    finish(centre, name)
    for copy in (centre.folder / "pods").glob("*/work/bases"):
        shutil.rmtree(copy)
    assert "accuracy" in fl(
        "site", "personal", "evaluate", name, "--code", tmp_path, "--home", centre.folder / "site-2"
    )
    set_policies(centre, f'{ACCEPTING}[data]\ngroups = "any"\n')  # the task has no source_rows
    finish(centre, submit(probe, secagg={}, privacy={"epsilon": 4.0}))
    run = {"run": {"rounds": 1, "send_base": True, "keep_loaded": True}, "task": probe}
    gate = {"sites": {"accuracy": {"at_least": 0.1}}}
    (tmp_path / "weekly.toml").write_text(tomli_w.dumps({"run": run, "gate": gate, "promote": "production"}))
    bob("pipeline", "apply", "weekly.toml", "--dry-run")
    bob("pipeline", "apply", "weekly.toml")
    with centre.client() as client:
        client.trigger_pipeline("weekly")
        centre.wait(lambda: client.execution("weekly", 1).row.finished_s, "the execution")
        assert client.model("production").metrics["sites"]["accuracy"] > 0.1
    assert downloads(centre, name) == [1, 1, 1]


def test_an_image_model_is_checked_trained_and_exported_without_naming_its_base_again(centre, bob, submit, tmp_path):
    from PIL import Image

    set_policies(centre, ACCEPTING + '[data]\nselections = "any"\n')  # task.classes selects rows
    for site in SITES:
        for shade in range(0, 256, 2):
            folder = centre.folder / site / "data" / ("dark" if shade < 128 else "light")
            folder.mkdir(exist_ok=True)
            Image.new("L", (16, 16), shade).save(folder / f"{shade}.png")
    save(tmp_path / "resnet")
    run = finish(centre, submit({"name": "images", "base": "resnet", "classes": ["dark", "light"], "size": 16}))
    assert len(json.loads(bob("data", "check", "run.toml", "--json"))["ready"]) == 3
    bob("model", "export", max(run.models), "remote.onnx")
    fl("model", "export", centre.home.runs / run.row.name, tmp_path / "centre.onnx")
    assert {path.name for path in tmp_path.glob("*.onnx")} == {"remote.onnx", "centre.onnx"}
