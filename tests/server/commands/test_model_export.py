"""``fl model export`` with journals of simulations, and with the registry of a centre."""

import contextlib
import json
import sys
import textwrap
from pathlib import Path

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file

from fl import cli, predict
from fl.flower.apps import hooks
from fl.journal.event_log import load_config, load_state
from fl.runfile import RunConfig
from server.actions.users import digest
from server.api.app import create_app
from server.client import Client
from server.scheduler import models
from server.scheduler.ingest import Ingest
from server.settings.access import AccessConfig
from simulations.run import simulate
from tests.support import app_runs, control_planes, pages
from tests.support.studies import AGES, study

pytest.importorskip("torch")
pytest.importorskip("onnxscript")

GUIDE = "docs/how-to/write-a-task.md"


@pytest.fixture
def fl(capsys, tmp_path, monkeypatch):
    """Run a command in a temporary directory, and return its status, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())

    def fl(*arguments):
        capsys.readouterr()
        status = cli.run([str(argument) for argument in arguments])
        printed = capsys.readouterr()
        return status, printed.out, " ".join(printed.err.split())

    return fl


@contextlib.contextmanager
def connected(control_plane, monkeypatch):
    with Client(
        "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=control_plane.client()._transport
    ) as client:
        monkeypatch.setattr("server.commands.connect.required_client", lambda *_, **__: contextlib.nullcontext(client))
        yield client


def run(path, **columns):
    predictor = predict.load(path)
    return predictor.run(predictor.encode(columns))


def test_a_simulation_is_exported_without_a_centre_and_scales_new_rows_as_in_training(fl, tmp_path):
    fl("sim", "run", study(tmp_path), "--out", "a", "--set", "data.scale=all")
    status, out, _ = fl("model", "export", "a", "a.onnx", "--json")
    lineage = json.loads(out)["manifest"]["lineage"]
    assert (status, lineage["round"], lineage["epsilon"]) == (0, 4, None)
    assert lineage["parameters_digest"] == load_state(Path("a")).model_digest
    arrays, ages = load_file("a/rounds/0004/model.safetensors"), np.concatenate([AGES, AGES + 1])
    odds = np.exp(np.outer((np.array([75, 80]) - ages.mean()) / ages.std(), arrays["0.weight"]) + arrays["0.bias"])
    np.testing.assert_allclose(run("a.onnx", age=[75, 80])["probabilities"][:, 1], odds[:, 1] / odds.sum(1), atol=0.01)

    assert "already exists" in fl("model", "export", "a", "a.onnx")[2]
    assert "no such file or directory" in fl("model", "export", "a", "none/a.onnx")[2]
    with Path("a/rounds/0004/model.safetensors").open("r+b") as file:
        file.seek(-4, 2)
        file.write(b"\0\0\0\0")
    assert "does not match its digest" in fl("model", "export", "a", "a.onnx", "--overwrite")[2]
    assert predict.load("a.onnx").digest == json.loads(out)["digest"]


def test_per_site_scaling_warns_at_the_start_and_is_refused_with_the_same_setting(fl, tmp_path):
    assert "cannot be exported" in fl("sim", "run", study(tmp_path), "--out", "a", "--set", "data.scale=site")[2]
    status, _, err = fl("model", "export", "a", "a.onnx")
    assert (status, Path("a.onnx").exists()) == (2, False)
    assert "each site standardised age" in err
    assert 'data.scale = "all"' in err


def test_a_path_that_is_not_a_journal_is_not_looked_up_at_a_centre(fl):
    status, _, err = fl("model", "export", "runs/none", "a.onnx")
    assert (status, "runs/none" in err, "control plane" in err) == (2, True, False)


@pytest.mark.extended
def test_a_run_file_that_a_program_simulated_is_marked_as_simulated(fl, tmp_path):
    simulate(RunConfig.from_dict({"task": {"name": "digits"}, "run": {"rounds": 1}}), tmp_path / "journal")
    manifest = json.loads(fl("model", "export", tmp_path / "journal", "a.onnx", "--json")[1])["manifest"]
    assert manifest["lineage"]["is_simulated"]


@pytest.mark.extended
def test_a_private_model_has_the_same_epsilon_from_its_journal_and_from_the_registry(fl, tmp_path, monkeypatch):
    control_plane = control_planes.create(tmp_path)
    journal = tmp_path / "home/runs/private"
    file = study(tmp_path, '[privacy]\nepsilon = 4.0\nmode = "local"\n')
    status, _, err = fl("sim", "run", file, "--out", journal, "--set", "task.scale={age = [50, 17]}")
    assert status == 0, err
    with control_plane.store.write() as session:
        session.add(row := control_planes.a_run("private", state="completed", config=json.dumps(load_config(journal))))
    ingest = Ingest(row.number, journal, 0, is_secure=False)
    while records := ingest.more():
        with control_plane.store.write() as session:
            ingest.write(session, records)
        ingest.done(records)
    with control_plane.store.write() as session:
        final = models.register(session, session.merge(row), journal, ingest.seen, now_s=0.0).number
    with connected(control_plane, monkeypatch) as client:
        client.set_alias("production", final)
        found = [
            json.loads(fl("model", "export", source, "a.onnx", "--overwrite", "--json")[1])["manifest"]["lineage"]
            for source in (journal, "production")
        ]
    control_plane.store.close()
    assert 0 < found[0]["epsilon"] == load_state(journal).epsilon <= 4
    assert (found[0]["delta"], found[0]["protects"], found[0]["is_simulated"]) == (1e-5, "record", True)
    assert found[1] == found[0] | {"model": final, "run": "private"}


def test_the_guides_custom_task_is_imported_only_from_a_directory_that_the_user_names(fl, tmp_path):
    _, task, data, *others = pages.fences(GUIDE, "python")
    imports, _, method = next(block for block in others if "serving_module" in block).partition("\n\n\n")
    Path("wards.py").write_text(f"{imports}\n{task}")
    run_file = pages.fences(GUIDE, "toml")[0].replace("[run]\n", "[run]\nrounds = 1\n")
    Path("run.toml").write_text(run_file + '[population]\ndata = "sites"\n')
    exec(data, {})
    Path("sites").mkdir()
    Path("ward-7").rename("sites/ward-7")
    status, _, err = fl("sim", "run", "run.toml", "--out", "a", "--set", "round.min_online=1")
    assert status == 0, err
    assert "implement its serving_module" in fl("model", "export", "a", "a.onnx", "--code", ".")[2]

    del sys.modules["wards"]
    Path("wards.py").write_text(f"{imports}\n{task}\n{textwrap.indent(method, '    ')}")
    assert "--code DIR" in fl("model", "export", "a", "a.onnx")[2]
    assert "wards" not in sys.modules
    assert fl("model", "export", "a", "a.onnx", "--code", ".")[0] == 0
    assert list(run("a.onnx", signs=5 * np.eye(3, 8))["label"]) == ["medicine", "surgery", "intensive care"]


APP_TASK = """
import torch
from fl.tasks import Input, ServingModule, Task

class Sum(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.mean = torch.nn.Parameter(torch.zeros(3))

    def forward(self, columns):
        return columns.float() @ self.mean

class Weighted(Task):
    train_data = evaluation_data = None

    def model(self):
        return Sum()

    def serving_module(self, model):
        return ServingModule(module=model, inputs=[Input(name=n, kind="number") for n in "abc"], stack_inputs=True)
"""


@pytest.mark.extended
def test_a_flower_apps_model_is_exported_with_a_task_that_the_user_names(fl, tmp_path, monkeypatch):
    play = app_runs.open_play(tmp_path)
    name = app_runs.submit(play, {"rounds": 2})
    play.tick()
    process, grid, context = app_runs.start_server_app(play, name)
    with hooks.observing(grid):
        FedAvg().start(grid, app_runs.model(0), 2)
    grid.finish(context)
    process.end()
    play.tick()
    parts = {"home": play.centre.home, "store": play.store, "actions": play.actions, "live": play.live}
    app = create_app(**parts, access=AccessConfig(), local_token=digest(control_planes.LOCAL_TOKEN))
    control_planes.share_routes(app)
    Path("app_task.py").write_text(APP_TASK)
    Path("task.toml").write_text('[task]\nname = "app_task:Weighted"\n')
    with connected(control_planes.ControlPlane(play.store, play.actions, play.live, app, tmp_path), monkeypatch):
        assert "--task FILE.toml" in fl("model", "export", 1, "a.onnx")[2]
        for source in (1, play.centre.home.path / "runs" / name):
            status, _, err = fl("model", "export", source, "a.onnx", "--task", "task.toml", "--overwrite")
            assert (status, "has no examples" in err) == (0, True), err
            assert run("a.onnx", a=[1], b=[2], c=[3])["value"] == [9]  # each weight is the mean of the sites' 1 and 2
    play.centre.close()
