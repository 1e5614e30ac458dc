"""The simulator's and the local commands with the run file of an analysis."""

import json
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
import tomli_w

from fl import cli
from fl.errors import ConfigError
from fl.journal import events
from fl.journal.event_log import read
from fl.workflows.analytics import RESULT
from simulations import Scenario, simulate

ROWS = 240
GLM = {"name": "glm", "family": "gaussian", "target": "y", "columns": ["x"]}
CURVE = {"name": "kaplan_meier", "time": "time", "event": "died", "step": 1, "until": 3}
SHARED = {"task": GLM | {"path": "all.csv"}, "population": {"sites": 3}}


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    """All rows in ``all.csv``, and each site's in ``sites/``. Every tenth row lacks x or y."""
    monkeypatch.chdir(tmp_path)
    random = np.random.default_rng(0)
    rows = pd.DataFrame({"x": random.normal(size=ROWS), "site": np.tile(["a", "b", "c"], ROWS // 3)})
    rows["y"], rows["time"] = 1000 + 2 * rows.x + random.normal(size=ROWS), random.exponential(2, ROWS)
    rows["died"] = random.integers(0, 2, ROWS)
    rows.loc[::20, "x"], rows.loc[10::20, "y"] = np.nan, np.nan
    rows.to_csv("all.csv", index=False)
    (tmp_path / "sites").mkdir()
    for site, part in rows.groupby("site"):
        part.to_csv(f"sites/{site}.csv", index=False)
    return rows


def write(tables):
    with open("run.toml", "wb") as file:
        tomli_w.dump(tables, file)
    return "run.toml"


def fit(tmp_path, tables):
    simulate(Scenario.from_file(tmp_path / write(tables)), tmp_path / "out")
    return json.loads((tmp_path / "out" / RESULT).read_text())


def output(capfd):
    return " ".join("".join(capfd.readouterr()).split())


@pytest.mark.parametrize(
    "tables",
    [
        SHARED,
        SHARED | {"split": {"kind": "dirichlet"}},
        SHARED | {"population": {"column": "site"}},
        {"task": GLM, "population": {"data": "sites"}},
    ],
)
def test_the_result_does_not_depend_on_how_the_sites_get_their_rows(tmp_path, table, tables):
    found, complete = fit(tmp_path, tables), table.dropna()
    assert (found["rows"], found["rows_dropped"], len(found["sites"])) == (216, 24, 3)
    coefficients = [row["coefficient"] for row in found["tables"]["coefficients"]]
    np.testing.assert_allclose(coefficients, np.polyfit(complete.x, complete.y, 1)[::-1], rtol=1e-9)


@pytest.mark.extended
@pytest.mark.parametrize("secagg", [{}, {"secagg": {}}])
def test_faults_delay_a_fit_without_changing_it(tmp_path, table, secagg):
    faults = {"faults": {"crash": 0.2, "dropout": 0.1}, "round": {"attempts": 30}}
    found = fit(tmp_path, {"task": GLM, "population": {"data": "sites"}, **faults, **secagg})
    complete = table.dropna()
    assert found["tables"]["coefficients"][1]["coefficient"] == pytest.approx(np.polyfit(complete.x, complete.y, 1)[0])
    assert (found["sites"], found["without"]) == (["a", "b", "c"], {})
    assert any(isinstance(record.event, events.ReplyFailed) for record in read(tmp_path / "out"))


LOCAL = {"privacy": {"epsilon": 4.0, "mode": "local"}}


@pytest.mark.parametrize("tables", [{}, LOCAL | {"secagg": {}}, LOCAL | {"secagg": False}])
def test_the_planned_noise_is_that_of_the_run(tmp_path, capfd, tables):
    tables = {"task": CURVE, "privacy": {"epsilon": 4.0}, **tables}
    assert cli.run(["run", "privacy", write(tables), "--num-sites", "3", "--examples", str(ROWS), "--json"]) == 0
    planned = json.loads(capfd.readouterr().out)
    found = fit(tmp_path, tables | {"population": {"data": "sites"}})
    assert found["summary"]["noise_per_count"] == pytest.approx(planned["noise_records"], rel=0.01)
    assert cli.run(["run", "budget", "out", "--json"]) == 0
    assert json.loads(capfd.readouterr().out)["epsilon"] == 4.0


@pytest.mark.extended
def test_no_command_imports_torch_or_scipy_for_an_analysis():
    write({"task": CURVE, "privacy": {"epsilon": 4.0}, "secagg": {}, "population": {"data": "sites"}})
    commands = [["sim", "run", "run.toml"], ["data", "inspect", "run.toml"], ["site", "selftest", "--analyses-only"]]
    code = f"import sys; from fl import cli; assert not any(map(cli.run, {commands}));"
    code += "assert not {'torch', 'scipy'} & set(sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("command", "tables", "words"),
    [
        ("sim run", {"engine": {"mode": "vectorised"}}, "engine.mode vectorised does not apply to an analysis"),
        ("sim run", {"hostile": [{"kind": "label_flip", "share": 0.5}]}, "[[hostile]] does not apply to an analysis"),
        ("sim run", {"analysis": {"quorum": 4}}, "analysis.quorum needs 4 sites, but the analysis has only 3"),
        (
            "sim run",
            {"round": {"sites": ["a", "b"]}, "secagg": {}},
            "[secagg] needs 3 sites, but the analysis has only 2",
        ),
        ("sim run", {"round": {"sites": ["site-1", "site-9"]}}, "unknown site in round.sites site-9"),
        ("sim baselines", {}, "whose federated result is already that of pooled data"),
        ("sim train", {}, "fl sim run RUN.toml fits it"),
    ],
)
def test_what_does_not_apply_to_an_analysis_is_refused(capfd, command, tables, words):
    assert cli.run([*command.split(), write(SHARED | tables)]) == 2
    assert words in output(capfd)


def test_a_data_check_counts_dropped_rows_and_does_not_refuse_them(capfd):
    assert cli.run(["data", "inspect", write({"task": GLM}), "--data", "all.csv"]) == 0
    text = output(capfd)
    assert "24 rows have a missing value, and will be left out 216 examples" in text
    assert "target_mean" not in text


def test_a_data_check_reports_what_the_fit_would_refuse(capfd, table):
    table.assign(time=table.time - 1).to_csv("all.csv", index=False)
    assert cli.run(["data", "inspect", write({"task": CURVE}), "--data", "all.csv"]) == 2
    assert "negative" in output(capfd)


def test_a_custom_analysis_needs_its_table(tmp_path):
    scenario = Scenario.from_dict(SHARED | {"task": SHARED["task"] | {"name": "fl.analyses.glm:GLM"}})
    with pytest.raises(ConfigError, match=r"is an analysis, but the run file has no \[analysis\]"):
        simulate(scenario, tmp_path / "out")


def test_options_of_the_command_override_the_run_file(tmp_path):
    arguments = ["--seed", "2", "--set", "analysis.confidence=0.9", "--out", "out"]
    assert cli.run(["sim", "run", write(SHARED), *arguments]) == 0
    assert json.loads((tmp_path / "out" / RESULT).read_text())["confidence"] == 0.9


def test_repeating_an_analysis_without_a_model_compares_its_tables(capfd, table):
    assert cli.run(["sim", "run", write(SHARED | {"task": CURVE | {"path": "all.csv"}}), "--out", "out"]) == 0
    assert cli.run(["sim", "run", "out"]) == 0
    assert "the result is bit-identical" in output(capfd)
    table.assign(died=1 - table.died).to_csv("all.csv", index=False)
    assert cli.run(["sim", "run", "out"]) == 1
    assert "the result differs from that of" in output(capfd)
