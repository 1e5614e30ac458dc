"""Every way to submit a run file gives it the same defaults, and refuses a secure run with too few listed sites."""

import sys
import tomllib

import pytest

import fl
from fl import cli
from fl.errors import ConfigError
from fl.journal.event_log import load_state
from fl.runfile import RunConfig
from server import web
from server.commands.pipeline import pipeline_files
from server.commands.run._sweep import plan
from server.settings.pipeline import PipelineConfig
from tests.server.web.test_pages import csrf_of, sign_in
from tests.support import control_planes
from tests.support.errors import raises_error

ADAM = 'secagg = false\n[task]\nname = "digits"\n[training]\noptimizer = "adam"\n'
TABLE = '[task]\nname = "tabular"\ntarget = "y"\nclasses = [0, 1]\ncolumns = ["age"]\n[secagg]\n'
TASK = """
import fl, torch
from versioned_network import network

def read(site):
    return torch.rand(20, 2), torch.arange(20) % 2

task = fl.Task.from_datasets(network, read)
"""


@pytest.fixture
def control_plane(tmp_path):
    made = control_planes.create(tmp_path)
    web.install(made.app)
    control_planes.fill(made.store, tmp_path)
    yield made
    made.store.close()


@pytest.fixture
def federation(control_plane, tmp_path):
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text(control_planes.LOCAL_TOKEN)
    with control_planes.served(control_plane) as url, fl.connect(url, token_file=token) as connected:
        yield connected


def notes_of(text, tmp_path, capsys, *options):
    (tmp_path / "run.toml").write_text(text)
    assert cli.run(["run", "check", str(tmp_path / "run.toml"), *options]) == 0
    return capsys.readouterr().err.splitlines()


def test_the_check_shows_the_selected_keys_and_each_added_query(tmp_path, capsys):
    selected, count, scale = notes_of(TABLE, tmp_path, capsys)
    keys = 'secagg.count_rows = true, journal.keep_best = true, data.scale = "all", data.training_only = true'
    assert selected == f"note: this file has the defaults {keys}, data.optional = true"
    assert count.startswith("note: secagg.count_rows adds a query")
    assert scale.startswith("note: data.scale adds a query")


def test_the_api_the_dashboard_and_python_store_the_same_keys(control_plane, federation):
    tables = tomllib.loads(ADAM)
    names = [federation.start_run(file=ADAM), federation.start_run(config=tables), federation.submit(tables).name]
    browser = sign_in(control_plane, "rosa")
    answer = browser.post("/runs/new", data={"file": ADAM, "project": "default", "csrf": csrf_of(browser)})
    names.append(answer.headers["location"].partition("?")[0].rpartition("/")[2])
    first, *others = configs = [federation.run(name).config for name in names]
    assert len({config["run"].pop("seed") for config in configs}) == 4
    assert others == [first] * 3
    assert first["training"]["learning_rate"] == 0.001
    assert "version" not in first


def test_a_training_gets_a_new_seed_unless_one_is_written(control_plane, federation, tmp_path):
    def seed_of(name):
        journal = control_plane.actions.home.runs / name
        assert load_state(journal).created.seed == federation.run(name).config["run"]["seed"]
        return federation.run(name).config["run"]["seed"]

    unwritten = RunConfig.from_dict(tomllib.loads(ADAM))
    assert unwritten.run.seed == 1  # as in a simulation
    names = [federation.start_run(config=unwritten.to_dict()), federation.submit(unwritten).name]
    assert len({1, *map(seed_of, names)}) == 3
    written = RunConfig.from_dict(tomllib.loads(f"run.seed = 1\n{ADAM}"))
    names = [
        federation.start_run(config=written.to_dict()),
        federation.submit(unwritten, overrides={"run.seed": 1}).name,
    ]
    assert [*map(seed_of, names)] == [1, 1]
    first, again = (federation.start_run(config=unwritten.to_dict(), idempotency_key="once") for _ in range(2))
    assert first == again

    (tmp_path / "sweep.toml").write_text(f'{ADAM}[sweep]\n"training.epochs" = [1, 2]\n')
    variants = plan.variants(tmp_path / "sweep.toml", {}, None)
    assert [seed_of(federation.start_run(config=variant.config.to_dict())) for variant in variants] == [1, 1]


def test_a_pipeline_sends_the_expanded_run_file(tmp_path):
    (tmp_path / "run.toml").write_text(ADAM)
    (tmp_path / "weekly.toml").write_text('run = "run.toml"\n')
    definition = pipeline_files.read(tmp_path).definitions["weekly"]
    assert "version" not in definition["run"]
    assert definition["run"]["training"] == {"optimiser": "adam", "learning_rate": 0.001}
    through_api = PipelineConfig.from_dict({"run": tomllib.loads(ADAM)})
    assert through_api.run_config() == PipelineConfig.from_dict(definition).run_config()


@pytest.mark.extended
@pytest.mark.parametrize("version", [None, 2])
def test_a_task_object_is_sent_with_its_modules_whatever_the_version(federation, tmp_path, monkeypatch, version):
    project = tmp_path / "project"
    project.mkdir()
    (project / "versioned_network.py").write_text("import torch\nnetwork = lambda: torch.nn.Linear(2, 2)\n")
    (project / "versioned_task.py").write_text(TASK)
    monkeypatch.syspath_prepend(project)
    try:
        run = federation.submit(__import__("versioned_task").task, version=version)
    finally:
        del sys.modules["versioned_task"], sys.modules["versioned_network"]
    assert any((tmp_path / "home").rglob("versioned_network.py"))
    assert federation.run(run.name).config["run"]["keep_loaded"]


def test_a_configuration_from_the_constructor_is_submitted_with_the_defaults(federation):
    config = fl.RunConfig(task={"name": "digits"}, training=fl.TrainingConfig(optimiser="adam"))
    stored = federation.run(federation.submit(config, overrides={"secagg": {}}).name).config
    assert (stored["training"]["learning_rate"], stored["secagg"]["count_rows"]) == (0.001, True)


def test_two_sites_are_refused_for_a_secure_run_only_if_they_are_listed(control_plane, federation, capsys):
    tables = {"task": {"name": "digits"}, "secagg": {}}
    listed = tables | {"round": {"sites": ["north", "south"]}}
    with raises_error(ConfigError, "too_few_sites", key="secagg"):
        federation.submit(listed)
    assert control_plane.client().post("/api/v1/runs", json={"config": listed}).json()["code"] == "too_few_sites"
    assert fl.RunConfig.from_dict(listed).secagg  # a stored run still loads
    assert federation.submit(tables).status == "queued"
    assert "warning: secure aggregation needs at least 3 sites, but only 2" in capsys.readouterr().err
