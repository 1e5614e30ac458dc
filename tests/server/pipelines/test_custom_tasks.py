"""A user's own task, from ``fl.connect`` and in a pipeline, against an in-process centre that serves its API."""

import base64
import hashlib
import json
import sys
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from sqlalchemy import select

import fl
from fl.errors import BusyError, ConfigError, RefusedError, RunError, TaskError, UnreachableError
from fl.flower import signing
from fl.projects import plugins, uploads
from fl.runfile import RunConfig
from server import backup
from server.actions import Actions
from server.commands.model.release_client import Source
from server.commands.pipeline import pipeline_files
from server.commands.pipeline.pipeline_releaser import Releaser, Scope, _verified_code
from server.flower.runs import build_app
from server.home import Home
from server.registry.registrar import Registrar
from server.settings.pipeline import PipelineConfig
from server.store.tables import Execution
from tests.support import control_planes, members, task_projects
from tests.support.pipelines import ADA, PROJECT, ROOT
from tests.support.releases import KEY
from tests.support.task_projects import own_imports as own_imports
from tests.support.uploads import needs_confinement

pytestmark = needs_confinement

TASK = """
import fl, torch

def rows(site):
    x = torch.linspace(-1, 1, 60).reshape(-1, 1)
    return torch.utils.data.TensorDataset(x, 3 * x)

def held_out(site):
    return torch.utils.data.TensorDataset(*(0.999 * it for it in rows(site).tensors))

def network():
    return torch.nn.Linear(1, 1)

loss = torch.nn.functional.mse_loss
task = fl.Task.from_datasets(model=network, train=rows, evaluation=held_out, loss=loss, example=torch.zeros(1))
"""
RUN = """secagg = false
run = { rounds = 2 }
task = { name = "slopes:task" }
training = { learning_rate = 0.3, epochs = 60 }
"""
PIPELINE = """
run = "run.toml"
min_new_data = 1
gate = { sites = { loss = { at_most = 0.01 } }, against = { loss = { at_most = 0.01 } } }
promote = "production"
release = {}
"""


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    (folder := tmp_path / "laptop").mkdir()
    for name, text in {"slopes.py": TASK, "run.toml": RUN, "p.toml": PIPELINE}.items():
        (folder / name).write_text(text)
    monkeypatch.syspath_prepend(folder)  # for the in-process sites
    monkeypatch.chdir(folder)
    yield folder
    sys.modules.pop("slopes", None)


@pytest.fixture
def ada(centre, laptop):
    users, token = centre.actions.users, laptop / "token"
    users.set_permission(ROOT, "ada", "submit-code", is_granted=True)
    token.touch(0o600)
    token.write_text(users.add_token(ROOT, "ada").secret)
    parts = {"home": centre.home, "store": centre.store, "actions": centre.actions, "live": centre.live}
    app = control_planes.create_app(**parts, access=control_planes.AccessConfig(), local_token="")
    control_planes.share_routes(app)
    with control_planes.served(SimpleNamespace(app=app)) as url, fl.connect(url, token_file="token") as federation:
        yield federation


def definitions(folder):
    found = pipeline_files.read(folder)
    assert not found.problems
    return found.definitions


WARNS_AND_FAILS = """
def odd_rows(site):
    fl.data_warnings.warn("the slope is 4711", public="check the slope")
    return rows(site)

def no_rows(site):
    if site.id == "site-1":
        raise ValueError("4711")
    return tuple(part / 2 for part in rows(site)[:])

task = fl.Task.from_datasets(model=network, train=odd_rows, evaluation=no_rows, loss=loss)
"""


def test_a_submitted_run_has_the_warnings_and_failed_evaluations_of_its_sites(centre, ada, laptop, capsys):
    (laptop / "slopes.py").write_text(TASK + WARNS_AND_FAILS)
    run = ada.submit("run.toml", rounds=1, overrides={"evaluation.cohort": 3})  # a sample awaits no site
    assert run.warnings == []
    centre.serve()
    warning, failure = run.wait().warnings
    assert warning.endswith(": check the slope")
    assert failure.startswith("not evaluated at")
    assert "4711" not in failure
    printed = capsys.readouterr().err
    assert (printed.count(warning), printed.count(failure)) == (1, 1)


@pytest.mark.extended
def test_a_submitted_task_gives_its_model_and_the_tables_of_a_simulation(centre, ada, capsys):
    from slopes import task

    settings = {"rounds": 2, "overrides": {"training.learning_rate": 0.3, "training.epochs": 60, "secagg": False}}
    run = ada.submit(task, **settings)
    assert (run.status, run.metrics, len(run.history())) == ("queued", {}, 0)
    with pytest.raises(TimeoutError, match=run.name):
        run.wait(0)
    with pytest.raises(BusyError):
        run.model()
    centre.serve()
    assert run.wait().model().weight.item() == pytest.approx(3, abs=1e-3)
    assert "round 2: 2 sites" in capsys.readouterr().err
    assert run.metrics["loss"] == fl.load_state(centre.home.runs / run.name).round(2).evaluated["sites"].metrics["loss"]
    directory = centre.home.runs / run.name
    journalled = fl.SimulatedRun.in_directory(fl.load_state(directory), directory)
    assert run.metrics == journalled.metrics
    pd.testing.assert_frame_equal(run.history(), journalled.history(), check_like=True)
    predictor = fl.predict.load(run.export("slope.onnx").path)
    assert predictor.run(predictor.encode({"input": np.float32([[2]])}))["value"].item() == pytest.approx(6, abs=0.01)
    with pytest.raises(TaskError, match="runs that code"):
        ada.attach(run.name).model()
    assert torch.equal(ada.attach(run.name, code=".").model().weight, run.model().weight)


@pytest.mark.extended
def test_waiting_raises_the_reason_of_a_run_that_did_not_complete(centre, ada):
    stopped = ada.submit("run.toml", tags=["mine"], idempotency_key="once")
    assert ada.submit("run.toml", tags=["mine"], idempotency_key="once").name == stopped.name
    stopped.stop()
    with pytest.raises(RunError, match="stop"):
        stopped.wait()
    task = {"name": "tabular", "target": "absent", "classes": ["no", "yes"], "columns": ["a"], "scale": {"a": [0, 1]}}
    failed = ada.submit({"task": task, "round": {"attempts": 1}, "secagg": False})
    centre.serve()
    for call in (failed.wait, failed.model):
        with pytest.raises(RunError, match="absent"):
            call()


def test_a_task_with_data_in_memory_is_not_submitted(ada):
    from slopes import loss, network, rows

    with pytest.raises(TaskError, match="memory"):
        ada.submit(fl.Task.from_datasets(model=network, train={"ulm": rows(None)}, loss=loss))
    assert ada.runs() == []


HOLDER = """
import dataclasses

@dataclasses.dataclass(frozen=True)
class Holder(fl.Task):
    data: object = None
    def model(self): return network()
    def train_data(self, site): return self.data
    def evaluation_data(self, site): return self.data
"""


def test_a_module_whose_task_holds_data_is_sent_with_neither_a_run_nor_a_pipeline(ada, laptop):
    for ending in (
        "task = fl.Task.from_datasets(network, {'ulm': rows(None)})",
        "data = rows(None); task = fl.Task.from_datasets(network, data)",
        "task = fl.Task.from_datasets(network, rows, evaluation=rows(None))",
        "def build(data): return fl.Task.from_datasets(network, data)\ntask = build(rows(None))",
        "import only_at_the_sites; task = fl.Task.from_datasets(network, rows(None))",
        HOLDER + "task = Holder(rows(None))",
    ):
        (laptop / "slopes.py").write_text(TASK.partition("task =")[0] + ending)
        found = pipeline_files.read(laptop)
        assert (found.definitions, [it.code for it in found.problems]) == ({}, ["task_holds_data"]), ending
        assert "p.toml" in found.problems[0].message
        assert "slopes" not in sys.modules
        with pytest.raises(TaskError, match="memory"):
            ada.submit("run.toml")
        sys.modules.pop("slopes", None)
    assert ada.runs() == []


@pytest.mark.parametrize(
    "ending",
    [
        "task = fl.Task.from_datasets(network, lambda site: rows(site), None)",
        "from functools import partial; task = fl.Task.from_datasets(network, partial(rows))",
        "def build(): return fl.Task.from_datasets(network, rows)\ntask = build()",
        HOLDER + "task = Holder(data=-1)",
    ],
)
def test_a_pipeline_accepts_a_task_without_data(laptop, ending):
    (laptop / "slopes.py").write_text(TASK.partition("task =")[0] + ending)
    assert list(definitions(laptop)["p"]["code"]) == ["fedfleet-project.json", "slopes.py"]


def test_connecting_names_what_is_missing(laptop):
    with pytest.raises(UnreachableError, match="no federation is running"):
        fl.connect(home="nowhere")
    with pytest.raises(ConfigError, match="not a URL"):
        fl.connect(".fedfleet")


@pytest.mark.extended
def test_an_uploaded_task_is_released_only_from_the_key_holders_identical_copy(centre, ada, laptop):
    ada.apply_pipelines(definitions(laptop))
    assert "slopes" not in sys.modules
    manifest = base64.b64decode(definitions(laptop)["p"]["code"]["fedfleet-project.json"])
    files = {"fedfleet-project.json": manifest, "slopes.py": TASK.encode()}
    digests = {name: f"sha256:{hashlib.sha256(content).hexdigest()}" for name, content in files.items()}
    assert ada.pipeline("p").definition["code"] == digests
    assert ada.apply_pipelines(definitions(laptop)).changes[0].action == "unchanged"
    centre.trigger()
    (laptop / "slopes.py").write_text(TASK + "# later")
    (change,) = ada.apply_pipelines(definitions(laptop)).changes
    assert [item.key for item in change.differences] == ['code."slopes.py"']
    assert any("code changed" in warning for warning in change.warnings)
    centre.settle()
    assert centre.last().state == "waiting_for_release", centre.last().reason
    assert [uploads.load(centre.home.runs / run.name) for run in centre.runs()] == [files] * 3
    assert not list(centre.home.runs.glob("*/app/*"))

    def release(code, **scope):
        scope = Scope(project=PROJECT, aliases=("production",), **scope)
        return Releaser(ada, KEY, scope, Source(code=code)).release_waiting()

    with pytest.raises(RefusedError, match="runs that code"):
        release(None)
    with pytest.raises(RefusedError, match=r"differs from .* in slopes.py"):
        release(laptop)
    (laptop / "slopes.py").write_text(TASK)
    assert [row.model for row in release(laptop, definitions=laptop)] == [centre.alias()]
    centre.restart()
    centre.settle()
    with centre.store.read() as session:
        execution = session.scalars(select(Execution)).one()
    assert (execution.state, json.loads(execution.definition)["code"]) == ("succeeded", digests)
    assert centre.execute(force=True).state == "waiting_for_release"  # compared with the first model


@pytest.mark.parametrize("author", [ADA, ROOT], ids=["uploaded", "trusted"])
def test_a_promoted_model_is_evaluated_after_a_restore_without_journals(centre, laptop, tmp_path, author):
    centre.actions.users.set_permission(ROOT, "ada", "submit-code", is_granted=True)
    centre.apply(actor=author, **{key: definitions(laptop)["p"][key] for key in ("run", "code", "promote")})
    centre.execute()
    backup.write(centre.home, tmp_path / "backup", journals="none")
    centre.centre.close()
    centre.home = Home(tmp_path / "restored")
    backup.restore(tmp_path / "backup", centre.home)
    centre.centre = Registrar(centre.home, connect=members.SuperLinkNodes)
    centre.actions, centre.store = Actions(centre.centre), centre.centre.registry.store
    centre.restart()
    centre.apply("monitor", ROOT, model="production", gate={"sites": {"loss": {"at_most": 0.01}}})
    assert centre.execute("monitor").state == "succeeded", centre.last("monitor").reason
    assert bool(uploads.load(centre.home.runs / centre.runs()[-1].name)) == (author is ADA)


def test_a_watching_releaser_imports_the_updated_module(laptop):
    for width in (1, 2):
        (laptop / "slopes.py").write_text(TASK.replace("Linear(1, 1)", f"Linear(1, {width})"))
        config = PipelineConfig.from_dict(uploads.with_code_digests(json.dumps(definitions(laptop)["p"])))
        with _verified_code(config, laptop) as code:
            assert fl.tasks.create("slopes:task", {}, search_path=str(code)).model().out_features == width


def test_a_pipeline_stops_when_its_author_may_no_longer_submit_code(centre, ada, laptop):
    ada.apply_pipelines(definitions(laptop))
    centre.trigger()
    centre.settle(before="train")
    centre.actions.users.set_permission(ROOT, "ada", "submit-code", is_granted=False)
    centre.settle()
    assert (centre.last().state, len(centre.runs()), centre.alias()) == ("failed", 2, None)
    assert "submit-code" in centre.pipeline().suspended_reason
    with pytest.raises(BusyError, match="custom task"):
        centre.actions.pipelines.resume(ROOT, "p")
    with pytest.raises(ConfigError, match="permission"):
        ada.apply_pipelines(definitions(laptop))
    with pytest.raises(ConfigError, match="Base64"):  # or the upload would become trusted
        centre.apply(actor=ROOT, **ada.pipeline("p").definition)


def test_the_local_operators_module_is_trusted_as_in_a_run(centre, laptop):
    centre.apply(actor=ROOT, **definitions(laptop)["p"])
    assert centre.execute().state == "waiting_for_release"
    assert [(centre.home.runs / run.name / "app/slopes.py").read_text() for run in centre.runs()] == [TASK] * 3


@pytest.mark.parametrize("code", [{"../slopes.py": ""}, {"slopes.py": 1}, {"slopes.py": "é"}, {}])
def test_invalid_code_is_refused(centre, laptop, code):
    with pytest.raises(ConfigError):
        centre.apply(actor=ROOT, **definitions(laptop)["p"] | {"code": code})


@pytest.mark.extended
def test_a_project_is_gated_and_released_by_a_pipeline(centre, ada, laptop, own_imports, monkeypatch, tmp_path):
    task_projects.write(laptop, task_projects.FILES | {"settings/atlas.npy": bytes(3 << 20)})
    (laptop / "run.toml").write_text("secagg = false\n" + (laptop / "run.toml").read_text())  # for two sites
    monkeypatch.syspath_prepend(laptop / "src")  # for the in-process sites
    ada.apply_pipelines(definitions(laptop))
    assert "gradients" not in sys.modules
    assert centre.execute().state == "waiting_for_release", centre.last().reason
    sent = {*task_projects.SENT, "settings/atlas.npy", "fedfleet-project.json"}
    assert [set(uploads.load(centre.home.runs / run.name)) for run in centre.runs()] == [sent] * 3

    monkeypatch.chdir(tmp_path)
    releaser = Releaser(ada, KEY, Scope(project=PROJECT, aliases=("production",)), Source(code=laptop))
    (laptop / "settings/slope.yaml").write_text("slope: 4")
    with pytest.raises(RefusedError, match=r"differs from .* in settings/slope.yaml"):
        releaser.release_waiting()
    task_projects.write(laptop, task_projects.SENT)
    assert [row.model for row in releaser.release_waiting()] == [centre.alias()]


@pytest.mark.parametrize("is_uploaded", [True, False])
def test_a_project_keeps_its_bundle_after_edits_and_a_restore(centre, ada, laptop, tmp_path, is_uploaded):
    task_projects.write(laptop, task_projects.FILES | {"settings/atlas.npy": bytes(3 << 20)})
    config = RunConfig.from_file("run.toml")
    files = plugins.module_files(config.task["name"], laptop, code=config.code)
    if is_uploaded:
        name = ada.start_run(config=config.to_dict(), upload=uploads.encode(files))
    else:
        name = centre.actions.runs.submit(ROOT, config.to_dict(), beside=laptop)
    (laptop / "settings/slope.yaml").unlink()
    assert build_app(centre.home.runs / name) == signing.task_bundle(files)
    backup.write(centre.home, tmp_path / "backup", journals="all")
    backup.restore(tmp_path / "backup", restored := Home(tmp_path / "restored"))
    assert build_app(restored.runs / name) == signing.task_bundle(files)


def test_requirements_are_not_dropped_from_an_upload_without_a_manifest(ada):
    with pytest.raises(ConfigError, match=r"has no fedfleet-project\.json"):
        ada.start_run(file=RUN + 'code.requirements = ["einops"]', upload=uploads.encode({"slopes.py": b""}))


def test_an_evaluation_cannot_make_the_centre_read_the_files_of_its_code_table(centre, ada, laptop):
    trained = centre.actions.runs.submit(ROOT, RUN, beside=laptop, project=PROJECT)
    centre.serve()
    (laptop / "secret").write_text("password")
    tables = {"task": {"name": "slopes:task"}, "code": {"files": ["*"], "requirements": str(laptop / "secret")}}
    tables["measure"] = {"question": "evaluation", "models": [f"runs/{trained}/rounds/0002/model.safetensors"]}
    name = ada.start_run(config=tables)
    assert build_app(centre.home.runs / name) == build_app(centre.home.runs / trained)
