import io
import zipfile
from pathlib import Path

import pytest

from fl.config import load
from fl.config.overrides import parse_overrides
from fl.errors import ConfigError
from fl.journal.event_log import load_config, load_state
from fl.runfile import RunConfig
from server import journals
from server.flower import fab
from server.flower.runs import build_app
from tests.support.centre_journals import create_journal


def config(**tables):
    return load(RunConfig, {"task": {"name": "digits"}, "run": {"name": "trial", "rounds": 2}} | tables)


@pytest.fixture
def journal(tmp_path):
    return create_journal(tmp_path / "runs", config())


def test_two_runs_created_in_the_same_second_get_separate_journals(tmp_path):
    first, second = (create_journal(tmp_path / "runs", config()) for _ in range(2))
    assert first != second
    assert load_state(second).created.run == "trial"


def test_the_app_of_a_journal_runs_the_engine(journal):
    bundle = build_app(journal, None)
    with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
        project = archive.read("pyproject.toml").decode()
    assert "fl.flower.server_app:app" in project
    assert "fl.flower.client_app:app" in project


def test_a_custom_task_is_bundled_and_kept_with_the_journal(tmp_path):
    (tmp_path / "mine.py").write_text("x = 1")
    journal = create_journal(tmp_path / "runs", config(task={"name": "mine:Task"}))
    first = build_app(journal, tmp_path)
    (tmp_path / "mine.py").unlink()
    for bundle in (first, build_app(journal, None)):
        with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
            assert archive.read("mine.py") == b"x = 1"


def test_a_custom_package_is_bundled_completely(tmp_path):
    (tmp_path / "mine" / "deep").mkdir(parents=True)
    for name in ("__init__.py", "deep/__init__.py", "notes.txt"):
        (tmp_path / "mine" / name).touch()
    journal = create_journal(tmp_path / "runs", config(task={"name": "mine.deep:Task"}))
    with zipfile.ZipFile(io.BytesIO(build_app(journal, tmp_path))) as archive:
        assert {name for name in archive.namelist() if name.startswith("mine")} == {
            "mine/__init__.py",
            "mine/deep/__init__.py",
        }


def test_a_task_module_that_is_not_there_is_named(tmp_path):
    journal = create_journal(tmp_path / "runs", config(task={"name": "mine:Task"}))
    with pytest.raises(ConfigError, match=r"task\.name is 'mine:Task', but there is no mine\.py in"):
        build_app(journal, tmp_path)


def test_the_initial_model_is_relative_to_the_run_file(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text('[task]\nname = "digits"\n[run]\ninitial_model = "start.safetensors"\n')
    with pytest.raises(ConfigError, match=r"run\.initial_model: no such file: .*start\.safetensors"):
        journals.read_run_file(file)
    (tmp_path / "start.safetensors").touch()
    assert journals.read_run_file(file).run.initial_model == str(tmp_path / "start.safetensors")


def test_a_queued_run_finds_its_initial_model_after_the_state_directory_is_moved(tmp_path):
    models, elsewhere = tmp_path / "home" / "models", tmp_path / "elsewhere.safetensors"
    models.mkdir(parents=True)
    for model in (models / "1.safetensors", elsewhere):
        model.touch()
    made = []
    for model in (models / "1.safetensors", elsewhere):
        tables = {"task": {"name": "digits"}, "run": {"name": model.stem, "initial_model": str(model)}}
        made.append(create_journal(tmp_path / "home" / "runs", RunConfig.from_dict(tables)).name)
    (tmp_path / "home").rename(tmp_path / "moved")
    found = [load_config(tmp_path / "moved" / "runs" / name)["run"]["initial_model"] for name in made]
    assert found == [str(tmp_path / "moved" / "models" / "1.safetensors"), str(elsewhere)]


RUN_FILE = """
[task]
name = "tabular"
target = "ill"
columns = ["age"]
centre = "held_out.csv"
"""


def test_paths_of_a_run_file_start_at_the_run_file(tmp_path):
    (tmp_path / "run.toml").write_text(RUN_FILE)
    task = journals.read_run_file(tmp_path / "run.toml").task
    assert task == {"name": "tabular", "target": "ill", "columns": ["age"], "centre": str(tmp_path / "held_out.csv")}


@pytest.mark.parametrize(
    ("changed", "complaint"),
    [
        (RUN_FILE.replace("target", "targetx"), "unknown key task.targetx"),
        (RUN_FILE.replace("tabular", "tabularr"), "unknown task tabularr"),
        (RUN_FILE + '[strategy]\nname = "fedavgg"\n', "unknown strategy fedavgg"),
        (RUN_FILE + '[strategy]\nname = "fedadam"\nbeta_1 = 1.0\n', "strategy.beta_1 is 1.0, must be below 1"),
        (RUN_FILE + '[secagg]\n[strategy]\nname = "median"\n', "median needs each site's update"),
        (RUN_FILE + '[strategy]\nname = "flwr.serverapp.strategy:FedAvgg"\n', "FedAvgg"),
    ],
)
def test_invalid_task_or_strategy_options_are_refused_before_anything_starts(tmp_path, changed, complaint):
    (tmp_path / "run.toml").write_text(changed)
    with pytest.raises(ConfigError, match=complaint):
        journals.read_run_file(tmp_path / "run.toml")


APPS = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("app", "options", "expected"),
    [
        ("examples/secagg_app", [], "the directory"),
        ("examples/secagg_app", ["rounds=1"], "the directory"),
        ("examples/secagg_app", ["secagg=elsewhere"], "elsewhere"),
        ("tests/e2e/apps/mean", [], None),
    ],
)
def test_an_app_that_declares_secagg_receives_the_servers_secagg_directory(tmp_path, app, options, expected):
    _, _, config = fab.prepared(APPS / app, parse_overrides(options), secagg=tmp_path)
    assert config.get("secagg") == (str(tmp_path) if expected == "the directory" else expected)
