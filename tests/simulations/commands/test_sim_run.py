"""``fl sim run`` and ``fl sim list``: running, resuming, repeating and interrupting scenarios."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from fl import cli
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal, load_state, read
from fl.runfile import RunConfig
from simulations import Progress, Scenario, simulate
from simulations.scenario import shipped

FL = str(Path(sys.executable).with_name("fl"))

SCENARIO = """
[scenario]
expect = { accuracy = { at_least = 0.2 }, rounds = { at_least = 2 } }

[task]
name = "digits"
network = "mlp"

[run]
name = "small"
rounds = 2

[evaluation]
sites_every = 2

[population]
sites = 4
"""

OWN_TASK = '''
from dataclasses import dataclass

from fl.tasks.builtin.digits import Digits


@dataclass(frozen=True, kw_only=True)
class Mine(Digits):
    """A task of one's own."""
'''


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "small.toml").write_text(SCENARIO)
    return tmp_path / "small.toml"


def output(capfd: pytest.CaptureFixture[str]) -> str:
    """Return all captured output on one line."""
    captured = capfd.readouterr()
    return " ".join((captured.out + captured.err).split())


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["first-stepz"], "fl: error: unknown scenario first-stepz fl: hint: did you mean first-steps?"),
        (["nowhere.toml"], "no such file: nowhere.toml"),
        (["small.toml", "--set", "population.site=3"], "unknown key population.site"),
        (["small.toml", "--set", "epochs"], "cannot read 'epochs' as key=value"),
        (["small.toml", "--set", "round.cohort=5"], "round.cohort is 5, but there are only 4 sites"),
        (["small.toml", "--set", "population.sites=9999"], "1438 examples are too few for 9999 sites"),
        (["small.toml", "--set", "split.minimum=900"], "1,438 examples are too few for 4 sites with at least 900"),
        (
            ["small.toml", "--set", "population.sites=1430", "--set", 'split={kind="label", labels_per_site=1}'],
            "would have 0 examples, at least 1 needed fl: hint: use fewer sites, more labels_per_site",
        ),
        (
            ["small.toml", "--set", "population.sites=100", "--set", 'split={kind="label", minimum=14}'],
            "would have 13 examples, at least 14 needed fl: hint: split.minimum = 13 allows this",
        ),
        (["small.toml", "--out", "."], "is neither empty nor a journal"),
        (["nothing"], "nothing is neither a journal nor a Flower app: it has no events.jsonl"),
        (["small.toml", "--seed", "-1"], "-1 is not in the range"),
    ],
)
def test_invalid_input_is_rejected_with_a_hint(
    file: Path, arguments: list[str], words: str, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("nothing").mkdir()
    assert cli.run(["sim", "run", *arguments]) == 2
    reported = output(capfd)
    assert words in reported
    assert "fl: hint: " in reported or "no such file" in reported or "range" in reported
    assert "Traceback" not in reported
    assert "to resume" not in reported
    assert not list(file.parent.glob("runs/*"))


def test_a_run_prints_its_results_and_expectations(file: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["sim", "run", "small.toml", "--out", "first"]) == 0
    reported = output(capfd)
    assert "as expected: accuracy at least 0.2" in reported
    assert "round 2 of 2" in reported
    assert "journal first" in reported


def test_a_missed_expectation_sets_the_exit_status(file: Path, capfd: pytest.CaptureFixture[str]) -> None:
    miss = ["sim", "run", "small.toml", "--set", "scenario.expect.accuracy.at_least=0.999"]
    assert cli.run([*miss, "--out", "first"]) == 1
    assert "fl: error: small: accuracy at least 0.999 expected, reached 0." in output(capfd)
    assert cli.run([*miss, "--out", "second", "--json"]) == 1
    reported = json.loads(capfd.readouterr().out)
    assert [expected["met"] for expected in reported["expected"]] == [False, True]
    assert reported["figures"]["rounds"] == 2


def test_a_completed_run_is_repeated_and_is_bit_identical(file: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["sim", "run", "small.toml", "--out", "first", "--set", "training.epochs=2", "--seed", "9"]) == 0
    capfd.readouterr()
    assert cli.run(["sim", "run", "first", "--out", "second"]) == 0
    assert "the model is bit-identical to that of first" in output(capfd)
    assert model_path(Path("first"), 2).read_bytes() == model_path(Path("second"), 2).read_bytes()
    assert Scenario.from_journal(Path("second")).config.run.seed == 9
    assert cli.run(["sim", "run", "small.toml", "--out", "first"]) == 2
    assert "the run in first is already complete" in output(capfd)


def test_a_different_scenario_cannot_resume_an_unfinished_run(file: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def stop(progress: Progress) -> None:
        raise InterruptedError

    with pytest.raises(InterruptedError):
        simulate(Scenario.from_file(file), Path("begun"), progress=stop)
    assert cli.run(["sim", "run", "small.toml", "--out", "begun", "--set", "training.epochs=3"]) == 2
    reported = output(capfd)
    assert "the run in begun was started with a different" in reported
    assert "to resume it with its original settings: fl sim run begun" in reported


def test_a_custom_task_is_copied_into_the_journal(file: Path) -> None:
    Path("mine.py").write_text(OWN_TASK)
    file.write_text(SCENARIO.replace('"digits"', '"mine:Mine"'))
    assert cli.run(["sim", "run", "small.toml", "--out", "first"]) == 0
    Path("mine.py").unlink()
    assert cli.run(["sim", "run", "first", "--out", "second"]) == 0
    assert model_path(Path("first"), 2).read_bytes() == model_path(Path("second"), 2).read_bytes()


def test_list_shows_every_built_in_scenario_with_its_description(capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["sim", "list"]) == 0
    lines = capfd.readouterr().out.splitlines()[1:]
    assert [line.split()[0] for line in lines] == list(shipped())
    assert cli.run(["sim", "list", "--json"]) == 0
    reported = json.loads(capfd.readouterr().out)
    assert [entry["name"] for entry in reported] == list(shipped())
    assert all(entry["teaches"] and entry["expect"] for entry in reported)


def stop_early(file: Path, directory: str, rounds: int = 60, after: int = 3) -> str:
    """Send Ctrl-C to a real run after a few rounds, and return its output."""
    argv = [FL, "sim", "run", file.name, "--out", directory, "--set", f"run.rounds={rounds}"]
    process = subprocess.Popen(argv, cwd=file.parent, stderr=subprocess.PIPE, text=True, start_new_session=True)
    try:
        end_s = time.monotonic() + 60
        events = file.parent / directory / "events.jsonl"
        while not events.exists() or load_state(events.parent).committed_rounds < after:
            assert process.poll() is None, process.communicate()[1]
            assert time.monotonic() < end_s, "no round was committed"
            time.sleep(0.02)
        os.killpg(process.pid, signal.SIGINT)
        reported = process.communicate(timeout=60)[1]
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    assert process.returncode == cli.INTERRUPTED, reported
    return reported


@pytest.mark.extended
def test_a_run_interrupted_by_ctrl_c_resumes_to_the_same_model(file: Path, capfd: pytest.CaptureFixture[str]) -> None:
    reported = stop_early(file, "stopped")
    assert "to resume: fl sim run stopped" in reported
    assert "Traceback" not in reported
    before = load_state(Path("stopped"))
    assert 3 <= before.committed_rounds < 60
    assert [record.seq for record in read(Path("stopped"))] == list(range(len(read(Path("stopped")))))
    assert cli.run(["sim", "run", "stopped"]) == 0
    assert "journal stopped" in output(capfd)
    assert load_state(Path("stopped")).status == "completed"
    simulate(Scenario.from_journal(Path("stopped")), Path("whole"))
    assert model_path(Path("stopped"), 60).read_bytes() == model_path(Path("whole"), 60).read_bytes()


def test_the_journal_of_a_deployed_run_is_simulated_on_as_many_sites(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tables = {"task": {"name": "digits", "network": "mlp"}, "run": {"rounds": 1}, "round": {"cohort": 11}}
    config = RunConfig.from_dict(tables)
    for name, sites in (("deployed", 11), ("more", 12)):
        simulate(config, file.parent / name, sites=sites)
    assert cli.run(["sim", "run", "deployed", "--out", "again"]) == 0
    assert "the model is bit-identical to that of deployed" in capsys.readouterr().err
    assert cli.run(["sim", "run", "more", "--out", "once-more", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["same_model"] is True
    created = Journal.create(file.parent / "new", config.to_dict())
    created.close()
    assert cli.run(["sim", "run", "new"]) == 2
    assert "the run in new never started a round" in capsys.readouterr().err
