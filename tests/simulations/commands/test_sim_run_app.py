"""``fl sim run APP``: output, rejected options and JSON."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fl import cli
from tests.support.pages import ROOT

MEAN = str(ROOT / "tests" / "e2e" / "apps" / "mean")
EXAMPLE = str(ROOT / "examples" / "flower_app")


@pytest.mark.variant
def test_an_app_runs_unmodified(capsys):
    assert cli.run(["sim", "run", MEAN, "--sites", "20", "--set", "rounds=2", "--workers", "2"]) == 0
    out = capsys.readouterr().out
    assert "the mean is [10.5, 10.5, 10.5]" in out
    assert "40 answered, 0 of them with an error" in out


def test_the_run_config_is_overridden_as_with_flwr_run(tmp_path, capsys):
    (tmp_path / "more.toml").write_text("rounds = 3\n")
    for words in (["-c", "rounds=3 pause-s=0", "--stream"], ["--run-config", str(tmp_path / "more.toml")]):
        assert cli.run(["sim", "run", MEAN, "--sites", "2", "--workers", "1", *words]) == 0
        assert "6 answered" in capsys.readouterr().out


def test_json_output_excludes_the_apps_own_output(capsys):
    assert cli.run(["sim", "run", MEAN, "--sites", "4", "--json"]) == 0
    reported = capsys.readouterr()
    facts = json.loads(reported.out)
    assert (facts["sites"], facts["answered"], facts["errors"]) == (4, 4, {})
    assert "the mean is [2.5, 2.5, 2.5]" in reported.err


@pytest.mark.slow
def test_the_example_learns_the_same_with_any_number_of_workers(capsys):
    metrics = []
    for workers in ("1", "2"):
        argv = ["sim", "run", EXAMPLE, "--sites", "10", "--set", "rounds=2", "--workers", workers, "--json"]
        assert cli.run(argv) == 0
        metrics.append(json.loads(capsys.readouterr().out)["metrics"])
    assert metrics[0] == metrics[1]
    assert metrics[0]["result.accuracy"] > 0.6


@pytest.mark.variant
def test_failing_sites_are_reported_and_the_run_continues(tmp_path, capsys):
    app = tmp_path / "app"
    app.mkdir()
    for path in sorted(Path(MEAN).rglob("*")):
        if path.suffix in (".py", ".toml"):
            target = app / path.relative_to(MEAN)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(path.read_text())
    client = app / "mean_app" / "client.py"
    client.write_text(
        client.read_text().replace("    own = ", '    assert context.node_config["partition-id"]\n    own = ')
    )
    assert cli.run(["sim", "run", str(app), "--sites", "4", "--set", "rounds=2"]) == 0
    reported = capsys.readouterr()
    assert "8 answered, 2 of them with an error" in reported.out
    assert "partition 0 returned 2 error replies: AssertionError" in reported.err
    client.write_text(client.read_text().replace('assert context.node_config["partition-id"]', "assert 0"))
    (app / "mean_app" / "server.py").write_text(
        (app / "mean_app" / "server.py").read_text().replace("result.arrays.to_numpy_ndarrays()[0].tolist()", "0")
    )
    assert cli.run(["sim", "run", str(app), "--sites", "2"]) == 1
    assert "fl: error: every message to the sites failed" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message", "hint"),
    [
        (["--set", "ruonds=2"], "unknown key of the app's run config ruonds", "did you mean rounds?"),
        (["--set", "rounds={a=1}"], "rounds is {'a': 1}, must be a number, a string, true or false", ""),
        (["--out", "somewhere"], "--out is for scenarios, and", "remove --out"),
        (["--mode", "pool"], "--mode is for scenarios", "remove --mode"),
        (["--fresh"], "--fresh is for scenarios", "remove --fresh"),
    ],
)
def test_options_that_do_not_apply_to_apps_are_rejected_in_one_line(options, message, hint, capsys):
    assert cli.run(["sim", "run", MEAN, *options]) == 2
    err = capsys.readouterr().err
    assert message in err
    assert hint in err
    assert "Traceback" not in err


def test_the_options_of_apps_are_refused_for_scenarios(capsys):
    assert cli.run(["sim", "run", "first-steps", "--backend", "ray"]) == 2
    assert "--backend is for Flower apps" in capsys.readouterr().err


def test_a_directory_that_is_neither_journal_nor_app_is_rejected(tmp_path, capsys):
    assert cli.run(["sim", "run", str(tmp_path)]) == 2
    assert "is neither a journal nor a Flower app" in capsys.readouterr().err


@pytest.mark.variant
def test_sites_option_also_applies_to_scenarios(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.run(
        ["sim", "run", "first-steps", "--sites", "5", "--set", "run.rounds=1", "--out", "run", "--json"]
    ) in (0, 1)
    config = json.loads((tmp_path / "run" / "config.json").read_text())
    assert config["simulation"]["population"]["sites"] == 5
    assert cli.run(["sim", "run", "first-steps", "--sites", "0"]) == 2
