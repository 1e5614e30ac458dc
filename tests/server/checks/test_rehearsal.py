"""``fl run check --data`` finds tasks that are not federated, and does not warn of correct ones."""

import json
import shutil

import pytest

from fl.cli import main
from fl.errors import ConfigError, TaskError
from server.commands.run.run_check import check
from tests.fl.tasks.trainer import numpy_task
from tests.support import training_scripts

extended = pytest.mark.extended


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.chdir(tmp_path)
    shutil.copy(training_scripts.__file__, "scripts.py")
    shutil.copy(numpy_task.__file__, "arrays_only.py")
    (tmp_path / "sites/oslo").mkdir(parents=True)
    (tmp_path / "sites/oslo/count.txt").write_text("90")

    def write(name, tables=""):
        (tmp_path / "run.toml").write_text(f'[task]\nname = "{name}"\n{tables}')
        return tmp_path / "run.toml"

    return write


def rehearsed(file, capsys):
    with pytest.raises(SystemExit, match="0"):
        main(["run", "check", str(file), "--data", "sites/oslo", "--json"])
    printed = capsys.readouterr()
    answers = json.loads(printed.out)["rehearsal"]
    assert all(warning in printed.err for warning in answers["warnings"])
    return answers


def case(name, denied, warnings, tables="", marks=extended):
    return pytest.param(name, denied.split(), warnings, tables, marks=marks, id=name)


@pytest.mark.parametrize(
    ("name", "denied", "warnings", "tables"),
    [
        case("Resuming", "global_model_later", ["from round 2", "first step"], marks=()),
        case("Finished", "global_model_later new_process", ["from round 2", "kept and a new"]),
        case("OwnModel", "global_model global_model_later seed", ["repeats the first", "constant", "first step"]),
        case("ConstantSeed", "seed", ["replaces the round's seed"]),
        case("Decaying", "new_process", ["kept and a new"]),
        case("HashSplit", "repeatable stable_sets", ["same model and seed", "evaluation set changes"]),
        case(
            "UnseededSplit",
            "stable_sets disjoint_sets",
            ["evaluation set changes", "contains training examples"],
            "[secagg]\n[privacy]\nepsilon = 4",
        ),
        case("Scaled", "", [], '[secagg]\n[data]\nscale = "all"'),
        case("FromPath", "", []),
        case("SeededByRound", "seed", [], "[run]\nsite_state = true"),
        case("Converging", "global_model global_model_later seed", [], "[training]\nepochs = 300"),
        case("Plain", "", [], '[personalisation]\nmethod = "fedper"'),
    ],
)
@pytest.mark.extended
def test_a_rehearsal_warns_of_exactly_the_tasks_faults(project, tmp_path, capsys, name, denied, warnings, tables):
    answers = rehearsed(project(f"scripts:{name}", tables), capsys)
    assert [question for question, holds in answers.items() if holds is False] == denied
    assert (None in answers.values()) == (name in ("HashSplit", "FromPath"))
    assert len(answers["warnings"]) == len(warnings), answers["warnings"]
    assert all(part in warning for part, warning in zip(warnings, answers["warnings"], strict=True))
    assert not list(tmp_path.glob("*.pth"))


@extended
def test_a_trainer_without_torch_is_rehearsed(project, capsys):
    answers = rehearsed(project("arrays_only:Regression"), capsys)
    assert answers["global_model"] is answers["global_model_later"] is answers["new_process"] is True
    assert answers["disjoint_sets"] is None
    assert not answers["warnings"]


@extended
@pytest.mark.parametrize(
    ("name", "message"),
    [("FromPath", r"round 1 failed at scripts.py:\d+: FileNotFoundError.*count.txt"), ("Exiting", "status 7")],
)
def test_a_failure_is_one_line_with_its_cause(project, tmp_path, name, message):
    with pytest.raises(TaskError, match=message) as caught:
        check(project(f"scripts:{name}"), as_json=False, data=tmp_path / "sites")
    assert caught.value.hint.endswith("sites/oslo")


def test_data_is_refused_where_nothing_can_be_rehearsed(project, tmp_path):
    with pytest.raises(ConfigError, match="not a directory"):
        check(project("digits"), as_json=False, data=tmp_path / "missing")
    with pytest.raises(ConfigError, match="has none"):
        check(project("glm", 'target = "y"\ncolumns = ["x"]'), as_json=False, data=tmp_path)
    with pytest.raises(ConfigError, match="Flower app"):
        check(tmp_path, as_json=False, data=tmp_path)
