"""``fl sim run APP``: output, rejected options and JSON."""

from __future__ import annotations

import csv
import json
import re
import shutil
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from fl import cli
from fl.flower.wire import bundles
from fl.journal.event_log import load_config, load_state
from tests.support import ending_app
from tests.support.pages import ROOT

MEAN = str(ROOT / "tests" / "e2e" / "apps" / "mean")
EXAMPLE = str(ROOT / "examples" / "flower_app")
LEGACY = str(ROOT / "tests" / "e2e" / "apps" / "legacy")


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def simulated(capsys, *words):
    assert cli.run(["sim", "run", *words, "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def test_an_app_gets_a_journal_that_the_report_commands_read(capsys):
    first = simulated(capsys, LEGACY, "--num-sites", "3", "-c", "rounds=2")
    assert re.fullmatch(r"runs/\d{8}-\d{6}-legacy-app", first["journal"])
    # The sites have 1, 2 and 3, and the loss is the mean distance from their mean.
    assert (first["status"], first["figures"]["rounds"]) == ("completed", 2)
    assert first["figures"]["loss"] == pytest.approx(2 / 3)
    assert (
        simulated(capsys, LEGACY, "--num-sites", "3", "-c", "rounds=2", "--seed", "1", "--out", "b")["journal"] == "b"
    )
    simulated(capsys, LEGACY, "--num-sites", "5", "-c", "rounds=2", "--out", "c")
    for command in (["run", "report", "b"], ["sim", "report", "b"], ["run", "show", "b"]):
        assert cli.run(command) == 0, command
        assert capsys.readouterr().out
    assert cli.run(["sim", "compare", first["journal"], "b", "c", "--csv"]) == 0
    rows = list(csv.DictReader(capsys.readouterr().out.splitlines()))
    assert [(row["variant"], row["seeds"]) for row in rows] == [("sites 3", "2"), ("sites 5", "1")]


def test_the_journal_of_an_app_is_not_resumed_repeated_or_overwritten(capsys):
    simulated(capsys, LEGACY, "--num-sites", "2", "--out", "run")
    before = Path("run/events.jsonl").read_bytes()
    for words, message in (
        (["run", "run"], "is the journal of a Flower app, which the simulator cannot resume or repeat"),
        (["run", LEGACY, "--out", "run"], "a simulated Flower app cannot be resumed"),
        (["run", "first-steps", "--out", "run"], "run is the journal of a Flower app"),
        (["sweep", "run"], "is the journal of a Flower app"),
        (["parity", "run"], "is the journal of a Flower app"),
    ):
        assert cli.run(["sim", *words]) == 2
        assert message in capsys.readouterr().err
    assert Path("run/events.jsonl").read_bytes() == before


def test_an_error_code_leads_to_its_traceback_and_a_node_config_reaches_the_clients(capsys):
    client = Path(shutil.copytree(LEGACY, "app")) / "legacy_app" / "client.py"
    client.write_text(client.read_text().replace("+ 1.0", '+ context.node_config["offset"]'))
    server = client.with_name("server.py")
    server.write_text(server.read_text().replace("Telling(min", "FedAvg(min"))
    assert cli.run(["sim", "run", "app", "--num-sites", "2", "--out", "run"]) == 1
    err = capsys.readouterr().err
    assert "run/sites.log" in err
    (code,) = set(re.findall(r"KeyError: see the site's log, error code (\w{8})", err))
    log = Path("run/sites.log").read_text()
    assert f"partition 1 raised (site-2, error code {code}): KeyError: 'offset'" in log
    assert log.count("in client_fn") == 1
    assert load_state(Path("run")).status == "failed"
    assert (
        cli.run(["sim", "run", "app", "--num-sites", "2", "--node-config", "offset=10 name='a b'", "--out", "b"]) == 0
    )
    assert not Path("b/sites.log").exists()
    assert load_config(Path("b"))["simulation"]["node_config"] == {"offset": 10, "name": "a b"}


@pytest.mark.parametrize("workers", ["1", "2"])
def test_an_app_with_secure_aggregation_gets_keys_and_its_journal_has_no_sites_metrics(workers, capsys):
    facts = simulated(
        capsys, str(ROOT / "examples" / "secagg_app"), "--num-sites", "4", "--workers", workers, "--out", "run"
    )
    assert (facts["status"], facts["figures"]["rounds"], facts["errors"]) == ("completed", 3, {})
    model = load_file("run/rounds/0003/model.safetensors")
    assert [float(model[name]) for name in "01"] == pytest.approx([3, -2], abs=0.2)
    assert load_config(Path("run"))["flower_app"]["run_config"]["secagg"] == ""
    events = [json.loads(line) for line in Path("run/events.jsonl").read_text().splitlines()]
    assert [event for event in events if event.get("site") and (event.get("metrics") or event.get("examples"))] == []
    assert any("loss" in event.get("metrics", {}) for event in events)


@pytest.mark.parametrize(
    ("strategy", "options"), [("FedMedian", ""), ("Krum", ""), ("FedAvg", "weighted_by_key='loss', ")]
)
def test_a_secure_app_is_refused_before_training_if_its_strategy_needs_more_than_the_mean(strategy, options, capsys):
    server = Path(shutil.copytree(ROOT / "examples" / "secagg_app", "app")) / "secagg_app" / "server.py"
    server.write_text(server.read_text().replace("FedAvg(", f"FedAvg({options}").replace("FedAvg", strategy))
    assert cli.run(["sim", "run", "app", "--num-sites", "3", "--workers", "1", "--out", "run"]) == 1
    assert "hides the updates that the strategy needs" in capsys.readouterr().err
    assert "round_opened" not in Path("run/events.jsonl").read_text()


def test_a_journal_in_the_apps_directory_is_not_part_of_its_bundle(monkeypatch, capsys):
    monkeypatch.chdir(shutil.copytree(MEAN, "app"))
    before = bundles.pack_directory(Path())
    assert Path(simulated(capsys, ".", "--num-sites", "2", "--workers", "1")["journal"]).parent == Path("runs")
    assert bundles.pack_directory(Path()) == before


def test_an_app_runs_where_python_cannot_list_the_usable_cores(monkeypatch, capsys):
    monkeypatch.delattr("os.sched_getaffinity")
    assert simulated(capsys, MEAN, "--num-sites", "2")["answered"] == 2


def test_an_app_runs_unmodified(capsys):
    assert cli.run(["sim", "run", MEAN, "--num-sites", "20", "--set", "rounds=2", "--workers", "2"]) == 0
    out = capsys.readouterr().out
    assert "the mean is [10.5, 10.5, 10.5]" in out
    assert "40 answered, 0 of them with an error" in out


def test_the_run_config_is_overridden_as_with_flwr_run(tmp_path, capsys):
    (tmp_path / "more.toml").write_text("rounds = 3\n")
    for words in (["-c", "rounds=3 pause-s=0"], ["--run-config", str(tmp_path / "more.toml")]):
        assert cli.run(["sim", "run", MEAN, "--num-sites", "2", "--workers", "1", *words]) == 0
        assert "6 answered" in capsys.readouterr().out


def test_json_output_excludes_the_apps_own_output(capsys):
    assert cli.run(["sim", "run", MEAN, "--num-sites", "4", "--json"]) == 0
    reported = capsys.readouterr()
    facts = json.loads(reported.out)
    assert (facts["sites"], facts["answered"], facts["errors"]) == (4, 4, {})
    assert "the mean is [2.5, 2.5, 2.5]" in reported.err


@pytest.mark.extended
def test_the_example_learns_the_same_with_any_number_of_workers(capsys):
    metrics = []
    for workers in ("1", "2"):
        argv = ["sim", "run", EXAMPLE, "--num-sites", "10", "--set", "rounds=2", "--workers", workers, "--json"]
        assert cli.run(argv) == 0
        metrics.append(json.loads(capsys.readouterr().out)["metrics"])
    assert metrics[0] == metrics[1]
    assert metrics[0]["result.accuracy"] > 0.6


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
    assert cli.run(["sim", "run", str(app), "--num-sites", "4", "--set", "rounds=2"]) == 0
    reported = capsys.readouterr()
    assert "8 answered, 2 of them with an error" in reported.out
    assert "partition 0 returned 2 error replies: AssertionError" in reported.err
    client.write_text(client.read_text().replace('assert context.node_config["partition-id"]', "assert 0"))
    (app / "mean_app" / "server.py").write_text(
        (app / "mean_app" / "server.py").read_text().replace("result.arrays.to_numpy_ndarrays()[0].tolist()", "0")
    )
    assert cli.run(["sim", "run", str(app), "--num-sites", "2"]) == 1
    assert "fl: error: every message to the sites failed" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message", "hint"),
    [
        (["--set", "ruonds=2"], "unknown key of the app's run config ruonds", "did you mean rounds?"),
        (["--set", "rounds={a=1}"], "rounds is {'a': 1}, must be a number, a string, true or false", ""),
        (["--node-config", "partition-id=3"], "node_config.partition-id is set by the simulator", "--num-sites"),
        (["--node-config", "size=1", "--backend", "ray"], "Ray backend supports no node config", "in-process"),
        (["--out", "somewhere", "--backend", "ray"], "Ray backend supports no journal", "in-process"),
        (["--out", MEAN], "is not an empty directory", "pass a new directory to --out"),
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
    assert list(Path().iterdir()) == []


def test_the_options_of_apps_are_refused_for_scenarios(capsys):
    assert cli.run(["sim", "run", "first-steps", "--backend", "ray"]) == 2
    assert "--backend is for Flower apps" in capsys.readouterr().err
    assert cli.run(["sim", "run", "first-steps", "--node-config", "size=1"]) == 2
    assert "--node-config is for Flower apps" in capsys.readouterr().err


def test_a_directory_that_is_neither_journal_nor_app_is_rejected(tmp_path, capsys):
    assert cli.run(["sim", "run", str(tmp_path)]) == 2
    assert "is neither a journal nor a Flower app" in capsys.readouterr().err


def test_sites_option_also_applies_to_scenarios(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.run(
        ["sim", "run", "first-steps", "--num-sites", "5", "--set", "run.rounds=1", "--out", "run", "--json"]
    ) in (0, 1)
    config = json.loads((tmp_path / "run" / "config.json").read_text())
    assert config["simulation"]["population"]["sites"] == 5
    assert cli.run(["sim", "run", "first-steps", "--num-sites", "0"]) == 2


@pytest.mark.parametrize(("code", "reason", "value"), ending_app.ENDINGS)
def test_an_app_that_exits_or_raises_keeps_its_model(capsys, code, reason, value):
    ending_app.write(Path("app"))
    status = cli.run(
        ["sim", "run", "app", "--num-sites", "2", "--workers", "1", "--out", "run", "-c", f'code="{code}"']
    )
    ended, output = load_state(Path("run")).ended, "".join(capsys.readouterr())
    assert (status, ended.status) == ((1, "failed") if reason else (0, "completed"))
    assert reason in (None, ended.reason)
    named = re.findall(r"run/rounds/\S+", output)
    assert [load_file(path)["0"].item() for path in named] == ([value] if value else [])
