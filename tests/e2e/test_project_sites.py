"""A project runs in a loaded process, in task pods and in data-parallel replicas, after one approval at each site."""

import contextlib
import json
from pathlib import Path

import pytest
import tomli_w

from edge.home import Home
from edge.owner.approvals import store
from fl.flower.grid.gateway_client import GatewayClient
from fl.journal.event_log import load_state
from fl.projects import plugins
from fl.system.files import write_atomic
from tests.support.local_pods import LocalPods
from tests.support.policies import STRICT, opened
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl
from tests.support.wheels import build_wheel, install

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = ("host", "kube", "ranks")
TASK = b"""
import dataclasses, pathlib
import torch, tool
from torch.utils.data import DataLoader, Dataset
import fl

WIDTH = int(open("width.txt").read())

class Rows(Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        from lab.features import features
        return features(index), index % 2

@dataclasses.dataclass(frozen=True)
class Lab(fl.Task):
    settings: pathlib.Path
    workers: int = 2

    def model(self):
        return torch.nn.Linear(WIDTH, int(self.settings.read_text()) - 1)

    def train_data(self, site):
        return DataLoader(Rows(), 8, num_workers=self.workers) if self.workers and site.id != "ranks" else Rows()

    evaluation_data = train_data

    def source_rows(self, site, part):
        return torch.arange(64).numpy() + 64 * (part == "training")
"""
FEATURES = b"""
import pathlib, torch

def features(index):
    return torch.full((int(pathlib.Path("width.txt").read_text()),), index % 2 - 0.5)
"""
RUN = {
    "run": {"rounds": 2, "keep_loaded": True},
    "task": {"name": "lab.task:Lab", "settings": "width.txt"},
    "round": {"sites": SITES, "min_online": 3, "quorum": 3},
    "code": {"files": ["width.txt"], "requirements": ["tool"]},
    "secagg": {},
}


@pytest.fixture(scope="module")
def pods(tmp_path_factory):
    with contextlib.closing(LocalPods(tmp_path_factory.mktemp("cluster") / "pods")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def centre(tmp_path_factory, pods):
    centre = RealCentre(tmp_path_factory.mktemp("projects"), sites=0)
    wheels = centre.folder / "wheels"
    wheels.mkdir()
    mounts = {"data": str(centre.folder / "kube/data"), "wheels": str(wheels)}
    config = pods.config_for(centre.folder / "kube", mounts=mounts, volumes=[{"name": name} for name in mounts])
    try:
        settings = {
            "host": {},
            "kube": {"pods": config},
            "ranks": {"data_parallel": 2},
        }
        for site, keys in settings.items():
            keys["wheelhouse"] = str(wheels)
            (centre.folder / site).mkdir()
            write_atomic(centre.folder / site / "policy.toml", STRICT)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KUBECONFIG", str(pods.kubeconfig))
            centre.start_sites(settings)
            centre.wait(lambda: online_nodes(centre.home) == set(settings), "the sites")
        gateway = GatewayClient(centre.home.socket)
        centre.wait(lambda: gateway.with_approvals() == sorted(settings), "the sites' reports")
        yield centre
    finally:
        centre.end()


@pytest.fixture
def start(centre, tmp_path):
    """Return a function that submits the project from a computer that has its library, and returns the journal."""
    project = tmp_path / "project"
    plugins.write_files({"src/lab/task.py": TASK, "src/lab/features.py": FEATURES, "width.txt": b"3"}, project)
    install(tmp_path / "site-packages", "tool")

    def submit(**tables):
        (project / "run.toml").write_text(tomli_w.dumps(RUN | tables))
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(tmp_path / "site-packages"))
            started = command(centre.home.path, "run", "start", project / "run.toml", "--detach", "--json")
        return Path(json.loads(started)["journal"])

    return submit


def command(home, *arguments):
    done = fl(*arguments, home=home)
    assert done.returncode == 0, done.stderr
    return done.stdout


def studies(centre, site, journal):
    return [entry.id for entry in store.entries(Home(centre.folder / site)) if entry.study.run == journal.name]


def await_end(centre, journal):
    with centre.client() as client:
        centre.wait(lambda: client.run(journal.name).row.state in ("completed", "failed"), "the run", timeout_s=800)
    return load_state(journal)


def await_studies(centre, journal):
    centre.wait(
        lambda: all(studies(centre, site, journal) for site in SITES) or load_state(journal).ended, "the studies"
    )
    assert load_state(journal).ended is None
    return {centre.folder / site: studies(centre, site, journal)[0] for site in SITES}


def test_a_missing_wheel_is_reported_after_approval_and_the_run_resumes_with_it(centre, pods, start, tmp_path):
    journal = start(personalisation={"method": "finetune"})
    pending = await_studies(centre, journal)
    for home, study in pending.items():
        assert "tool: lacking (the wheelhouse has no" in command(home, "site", "study", "show", study)
    mounts = {mount["name"] for mount in pods.created[-1]["spec"]["containers"][0]["volumeMounts"]}
    assert mounts & {"data", "wheels"} == {"wheels"}
    assert "wheelhouse" not in (journal / "events.jsonl").read_text()
    for home, study in pending.items():
        command(home, "site", "study", "approve", study, "--until", "2999-01-01", "--accept-risk")
    reason = await_end(centre, journal).ended.reason
    assert "no online site can import the task; missing: tool (" in reason
    assert "at host, kube, ranks" in reason

    build_wheel(centre.folder / "wheels", "tool")
    command(centre.home.path, "run", "resume", journal.name, "--detach")
    state = await_end(centre, journal)
    assert state.status == "completed", state.ended
    assert [state.round(number).closed.survivors for number in (1, 2)] == [SITES] * 2
    assert "data-parallel in 2 processes" in (centre.folder / "ranks/runner.log").read_text()

    home = centre.folder / "host"
    evaluated = command(home, "site", "personal", "evaluate", journal.name, "--code", pending[home], "--json")
    assert json.loads(evaluated)["examples"] == 64
    exported = fl("site", "personal", "export", journal.name, tmp_path / "own.onnx", "--code", pending[home], home=home)
    assert "the task Lab does not describe its inputs" in exported.stderr  # so the export has imported it


def test_a_private_run_continues_with_a_warning_if_a_version_differs(centre, start):
    build_wheel(centre.folder / "wheels", "tool")
    journal = start(
        run={"rounds": 1},
        task=RUN["task"] | {"workers": 0},
        code=RUN["code"] | {"requirements": ["tool", "numpy<1"]},
        privacy={"epsilon": 8.0, "delta": 1e-5},
    )
    for home, study in await_studies(centre, journal).items():
        command(home, "site", "study", "approve", study, "--until", "2999-01-01", "--accept-risk")
    state = await_end(centre, journal)
    assert state.status == "completed", state.ended
    assert any("lack numpy<1 (" in warning for warning in state.warnings)


def test_a_query_runs_the_project_at_every_site(centre, start, tmp_path, monkeypatch):
    build_wheel(centre.folder / "wheels", "tool")
    for site in SITES:
        write_atomic(centre.folder / site / "policy.toml", opened())
    run_file = tmp_path / "project/run.toml"
    run_file.write_text(tomli_w.dumps(RUN | {"round": {}}))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site-packages"))
    done = fl("data", "check", run_file, "--json", home=centre.home.path)
    result, _ = json.JSONDecoder().raw_decode(done.stdout)
    assert tuple(result["ready"]) == SITES
