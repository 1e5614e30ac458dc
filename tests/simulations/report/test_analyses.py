"""Simulated analyses as a user runs them: the commands and ``fl.simulate``."""

import csv
import json

import pytest

import fl
from fl.cli import run as main
from fl.report.analysis import AnalysisResult
from simulations.outcome import SimulatedRun
from tests.support.rounds.hospitals import write_tables

TASK = {"name": "glm", "target": "urgent", "classes": ["no", "yes"], "columns": ["age"], "group": ""}


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """The sites' data, and the journals ``crude`` and ``adjusted``."""
    folder = tmp_path_factory.mktemp("analyses")
    _, sites = write_tables(folder / "sites", 60, 70, 80)
    data = next(iter(sites.values())).parent
    task = "\n".join(f"{key} = {json.dumps(value)}" for key, value in TASK.items())
    (folder / "run.toml").write_text(
        f'[task]\n{task}\n[population]\ndata = "{data}"\n[scenario.expect]\nrows = {{at_least = 210}}\n'
    )
    states = {
        name: fl.simulate(fl.RunConfig.from_dict({"task": TASK | {"columns": columns}}), folder / name, data=data)
        for name, columns in (("crude", ["age"]), ("adjusted", ["age", "crp"]))
    }
    return folder, states


def test_simulate_returns_the_state_with_the_result(study):
    folder, states = study
    assert states["crude"].analysis_result() == AnalysisResult.load(folder / "crude")
    assert states["crude"].analysis_result().to_frame().term.to_list() == ["(Intercept)", "age"]
    loaded = fl.load_state(folder / "crude")
    assert loaded == SimulatedRun.in_directory(loaded, folder) != states["adjusted"]


def test_sim_run_prints_the_result_and_checks_expectations(study, tmp_path, capsys):
    folder, states = study
    command, result = ["sim", "run", str(folder / "run.toml"), "--out"], states["crude"].analysis_result()
    assert main([*command, str(tmp_path / "text")]) == 0
    out, err = capsys.readouterr()
    assert out == f"{result}\n"
    assert "as expected: rows" in err
    assert "round" not in err
    assert main([*command, str(tmp_path / "json"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["result"] == result.data


def test_progress_counts_sums(study, tmp_path):
    seen = []
    state = fl.simulate(fl.simulation.Scenario.from_file(study[0] / "run.toml"), tmp_path / "run", progress=seen.append)
    assert [progress.sums for progress in seen] == list(range(1, state.analysis_result().data["sums"] + 1))


def test_compare_shows_the_estimates_side_by_side(study, capsys):
    command = ["sim", "compare", str(study[0] / "crude"), str(study[0] / "adjusted")]
    assert main(command) == 0
    rows = {line.split()[0]: line.split()[1:] for line in capsys.readouterr().out.splitlines() if line}
    assert (rows["age"].count("to"), rows["crp"][0]) == (2, "–")
    assert main([*command, "--csv"]) == 0
    terms = [row["term"] for row in csv.DictReader(capsys.readouterr().out.splitlines())]
    assert terms == ["(Intercept)", "age", "(Intercept)", "age", "crp"]
    assert main([*command, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["analyses"][1]["result"] == study[1]["adjusted"].analysis_result().data


def test_options_for_rounds_are_refused(study, capsys):
    crude = str(study[0] / "crude")
    assert main(["sim", "compare", crude, "--target", "0.9"]) == main(["sim", "report", crude]) == 2
    errors = [line for line in capsys.readouterr().err.splitlines() if "error" in line]
    assert errors == [
        "fl: error: --target does not apply to analyses",
        "fl: error: these runs are analyses, which have no rounds to compare",
    ]


def test_report_writes_the_table_as_csv(study, tmp_path):
    assert main(["run", "report", str(study[0] / "crude"), "--format", "csv", "--out", str(tmp_path)]) == 0
    assert (tmp_path / "report-coefficients.csv").read_bytes().decode() == study[1]["crude"].analysis_result().to_csv()
