"""The commands that list, train and inspect a task."""

import dataclasses
import json

import numpy as np
import pytest
from PIL import Image

from fl import cli
from fl.commands.task import SIMULATION_TABLES
from fl.tasks import create
from simulations.scenario import Scenario

RUN = """
[run]
rounds = 3

[task]
name = "digits"
network = "mlp"

[training]
epochs = 5
device = "cpu"
"""


@pytest.fixture
def run_file(tmp_path):
    path = tmp_path / "run.toml"
    path.write_text(RUN)
    return path


def test_list_names_the_built_in_tasks(capsys):
    assert cli.run(["run", "tasks"]) == 0
    out = capsys.readouterr().out
    assert all(name in out for name in ("digits", "images", "tabular"))


def test_list_as_json(capsys):
    assert cli.run(["run", "tasks", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["digits"].startswith("Handwritten digits")


def test_train_reports_both_sides_as_json(capsys, run_file):
    assert cli.run(["sim", "train", str(run_file), "--epochs", "4", "--json"]) == 0
    facts = json.loads(capsys.readouterr().out)
    assert facts["evaluation"]["accuracy"] > 0.85
    assert (facts["training"]["num_examples"], facts["evaluation"]["num_examples"]) == (1438, 359)
    assert facts["report"]["device"] == "cpu"


def test_train_prints_a_table(capsys):
    assert cli.run(["sim", "train", "digits", "--epochs", "1", "--device", "cpu"]) == 0
    out = capsys.readouterr().out
    assert "accuracy" in out
    assert "cpu in float32" in out


def test_train_takes_a_sites_directory(capsys, tmp_path):
    create("digits", {}).write_shard(None, np.arange(100), tmp_path)
    assert cli.run(["sim", "train", "digits", "--epochs", "1", "--data", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["training"]["num_examples"] == 100


@pytest.mark.parametrize(
    ("arguments", "lines"),
    [
        (["digitz"], ["fl: error: unknown task digitz", "fl: hint: did you mean digits?"]),
        (["digits", "--device", "gpu"], ["fl: error: unknown device gpu"]),
        (["digits", "--data", "/nowhere"], ["fl: error: no such file or directory: /nowhere"]),
        (["nowhere.toml"], ["fl: error: no such file: nowhere.toml"]),
        (
            ["no_such_module:B"],
            ["fl: error: cannot import the task no_such_module:B: No module named 'no_such_module'"],
        ),
    ],
)
def test_invalid_arguments_are_refused(capsys, arguments, lines):
    assert cli.run(["sim", "train", *arguments]) == 2
    err = capsys.readouterr().err
    assert all(line in err for line in lines)


def test_a_misspelt_option_in_a_run_file_is_refused(capsys, run_file):
    run_file.write_text(RUN.replace("network", "networkk"))
    assert cli.run(["sim", "train", str(run_file), "--json"]) == 2
    error = json.loads(capsys.readouterr().out)
    assert (error["error"], error["hint"]) == ("unknown key task.networkk", "did you mean task.network?")


def ages(directory, labels, tables=""):
    """A run file with AUROC, and the arguments that train it on one table of ages."""
    (directory / "t.csv").write_text("age,ill\n" + "".join(f"{20 + row},{ill}\n" for row, ill in enumerate(labels)))
    task = '[task]\nname = "tabular"\ntarget = "ill"\nclasses = [0, 1]\ncolumns = ["age"]\n'
    (directory / "run.toml").write_text(f'{task}[evaluation]\nmetrics = ["auroc"]\n{tables}')
    return ["sim", "train", str(directory / "run.toml"), "--data", str(directory / "t.csv")]


def test_train_shows_metrics_that_only_the_evaluation_measures(capsys, tmp_path):
    assert cli.run(ages(tmp_path, [0] * 50 + [1] * 50)) == 0
    (row,) = (line.split() for line in capsys.readouterr().out.splitlines() if line.startswith("auroc"))
    assert row == ["auroc", "–", "1"]


def test_train_gives_the_cause_of_an_undefined_metric(capsys, tmp_path):
    arguments = ages(tmp_path, [0] * 40)
    assert cli.run(arguments) == 0
    printed = capsys.readouterr()
    assert ["auroc", "–", "undefined"] in [line.split() for line in printed.out.splitlines()]
    assert "warning: auroc is undefined: the evaluation set has no positive case" in printed.err
    assert cli.run([*arguments, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["undefined"] == {"auroc": "the evaluation set has no positive case"}


def test_train_ignores_the_tables_of_a_simulation_but_no_misspelt_one(capsys, tmp_path):
    assert set(SIMULATION_TABLES) == {field.name for field in dataclasses.fields(Scenario)} - {"config", "defaulted"}
    assert cli.run(ages(tmp_path, [0, 1] * 20, '[population]\ndata = "sites"\n[sweep]\nseeds = [1, 2]\n')) == 0
    assert cli.run(ages(tmp_path, [0, 1] * 20, "[trainig]\nlearning_rate = 0.5\n")) == 2
    assert "did you mean training?" in capsys.readouterr().err


# ---- check ----

TABLE_RUN = """
[task]
name = "tabular"
target = "ill"
columns = ["age", "ward", "since"]
classes = ["no", "yes"]
group = "patient_id"
categories = { ward = ["eyes", "ears"] }
dates = { since = "2024-01-01" }
"""

TABLE = """Ward 3;;;;
patient_id;age;ward;since;ill
1;50,5;eyes;1.3.2024;no
1;51,5;eyes;2.3.2024;yes
2;52,5;ears;3.3.2024;no
3;53,5;nose;4.3.2024;no
"""


@pytest.fixture
def table_run(tmp_path):
    (tmp_path / "table.toml").write_text(TABLE_RUN)
    (tmp_path / "ward").mkdir()
    (tmp_path / "ward" / "böses.csv").write_bytes(TABLE.encode())
    return tmp_path / "table.toml"


def test_check_summarises_the_table(capsys, table_run):
    for data in ("ward", "ward/böses.csv"):
        assert cli.run(["data", "inspect", str(table_run), "--data", str(table_run.parent / data)]) == 0
        out = capsys.readouterr().out
        assert "böses.csv read as: semicolon, decimal comma, utf-8; 1 title row left out" in out
        assert "in 3 groups" in out
        lines = [" ".join(line.split()) for line in out.splitlines()]
        assert {"no 3", "yes 1", "age number 0 50.5 to 53.5", "since date 0 2024-03-01 to 2024-03-04"} <= set(lines)
        assert "ward category 0 eyes 2, ears 1, other 1" in lines


def test_check_names_all_that_a_run_would_refuse(capsys, table_run):
    path = table_run.parent / "ward" / "böses.csv"
    path.write_text(TABLE.replace("52,5", "old").replace("4.3.2024", "soon"))
    assert cli.run(["data", "inspect", str(table_run), "--data", str(path.parent)]) == 2
    said = capsys.readouterr()
    assert "a run would refuse this data" in said.err
    assert "column age holds 'old' in row 3" in said.err
    assert "refused: " in said.out
    assert "column since holds 'soon' in row 4" in said.out
    assert cli.run(["data", "inspect", str(table_run), "--data", str(path.parent), "--json"]) == 2
    facts = json.loads(capsys.readouterr().out)
    assert len(facts["refused"]) == 2
    assert facts["columns"][1]["values"] == {"eyes": 2, "ears": 1, "other": 1}


def test_check_counts_the_examples_of_any_task(capsys, tmp_path):
    create("digits", {}).write_shard(None, np.arange(100), tmp_path)
    assert cli.run(["data", "inspect", "digits", "--data", str(tmp_path), "--json"]) == 0
    facts = json.loads(capsys.readouterr().out)
    assert facts["training"] + facts["evaluation"] == sum(facts["classes"].values()) == 100


def test_check_reads_the_task_of_a_scenario(capsys, table_run):
    table_run.write_text(f'{TABLE_RUN}[population]\ndata = "sites"\n')
    assert cli.run(["data", "inspect", str(table_run), "--data", str(table_run.parent / "ward")]) == 0


def test_check_names_the_classes_of_images(capsys, tmp_path):
    for place, name in enumerate(("ill", "well", "well")):
        (tmp_path / name).mkdir(exist_ok=True)
        Image.new("RGB", (9, 9)).save(tmp_path / name / f"{place}.png")
    (tmp_path / "run.toml").write_text('[task]\nname = "images"\nclasses = ["ill", "well"]\nsize = 8\n')
    assert cli.run(["data", "inspect", str(tmp_path / "run.toml"), "--data", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["classes"] == {"ill": 1, "well": 2}


def test_train_names_a_site_if_a_scenario_has_separate_data_for_each(tmp_path, capsys):
    (tmp_path / "sites/north").mkdir(parents=True)
    (tmp_path / "sites/north/t.csv").write_text("age,ill\n" + "".join(f"{n},{int(n > 20)}\n" for n in range(40)))
    (tmp_path / "run.toml").write_text(
        '[task]\nname = "tabular"\ntarget = "ill"\nclasses = [0, 1]\ncolumns = ["age"]\n'
        '[population]\ndata = "sites"\n[evaluation]\nmetrics = ["sensitivity", "brier"]\n'
    )
    assert cli.run(["sim", "train", str(tmp_path / "run.toml")]) == 2
    assert f"--data {tmp_path}/sites/north, or train all with fl sim baselines" in capsys.readouterr().err
    assert cli.run(["sim", "train", str(tmp_path / "run.toml"), "--data", str(tmp_path / "sites/north")]) == 0
    assert "sensitivity" in capsys.readouterr().out
