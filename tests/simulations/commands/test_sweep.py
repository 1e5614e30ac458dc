"""``fl sim sweep`` with real worker processes that fail, crash and are interrupted."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fl import cli
from fl.errors import ConfigError
from fl.journal.event_log import load_state
from simulations import Scenario, simulate
from simulations.commands.sweep import parse_seeds
from simulations.sweep.pool import core_shares
from tests.support.waiting import wait_until

FL = str(Path(sys.executable).with_name("fl"))

SCENARIO = """
[scenario]
expect = { rounds = { at_least = 2 } }

[task]
name = "digits"
network = "mlp"

[run]
name = "small"
rounds = 2

[evaluation]
sites_every = 0

[population]
sites = 4

[sweep]
seeds = [1, 2]
"training.epochs" = [1, 2]
"""

FRAGILE = '''
import os
import signal
from dataclasses import dataclass

from fl.tasks.builtin.digits import Digits


@dataclass(frozen=True, kw_only=True)
class Fragile(Digits):
    how: str = "well"
    """How the run ends."""

    def train_data(self, site):
        if self.how == "fails":
            raise RuntimeError("no data today")
        return super().train_data(site)

    def centre_data(self):
        if self.how == "dies":
            os.kill(os.getpid(), signal.SIGKILL)
        return super().centre_data()
'''


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "small.toml").write_text(SCENARIO)
    return tmp_path / "small.toml"


def digests(directory: Path) -> dict[str, str | None]:
    """Return the final model digest of each run in a directory."""
    return {path.parent.name: load_state(path.parent).model_digest for path in sorted(directory.glob("*/events.jsonl"))}


def committed(directory: Path) -> int:
    """Return the total number of rounds of all runs in a directory."""
    return sum(load_state(path.parent).committed_rounds for path in directory.glob("*/events.jsonl"))


@pytest.mark.parametrize(
    ("text", "seeds"), [("1", [1]), ("1,2,7", [1, 2, 7]), ("3-5", [3, 4, 5]), (" 1-2 , 9 ", [1, 2, 9]), ("4-4", [4])]
)
def test_seeds_are_numbers_and_ranges(text: str, seeds: list[int]) -> None:
    assert parse_seeds(text) == seeds


@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="processes cannot choose their cores here")
@pytest.mark.parametrize("processes", [1, 2, 3, 50])
def test_every_process_has_its_share_of_the_cores(processes: int) -> None:
    shares = core_shares(processes)
    cores = os.sched_getaffinity(0)
    assert len(shares) == processes
    assert all(share and share <= cores for share in shares)
    if processes <= len(cores):
        assert sum(len(share) for share in shares) == len(frozenset().union(*shares)) > len(cores) - processes
    else:
        assert frozenset().union(*shares) == cores


@pytest.mark.parametrize("text", ["", "a", "1,", "5-3", "1.5", "-1"])
def test_seeds_that_cannot_be_read_are_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="cannot read the seeds"):
        parse_seeds(text)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["nonsense.toml"], "no such file: nonsense.toml"),
        (["first-step"], "did you mean first-steps?"),
        (["small.toml", "--set", "trainig.epochs=1"], "unknown key trainig"),
        (["small.toml", "--seeds", "1,1"], "sweep.seeds has 1 twice"),
        (["small.toml", "--set", "sweep.seeds=[]"], "sweep.seeds is empty"),
        (["alone.toml"], "alone.toml has nothing to sweep"),
        (["small.toml", "--out", "other"], "other/epochs-1_seed-1 is neither empty nor a journal"),
        (["small.toml", "--out", "alone.toml"], "alone.toml is not a directory"),
        (["small.toml", "--jobs", "0"], "0 is not in the range"),
    ],
)
def test_an_invalid_sweep_is_rejected_before_anything_runs(
    file: Path, arguments: list[str], words: str, capfd: pytest.CaptureFixture[str]
) -> None:
    (file.parent / "alone.toml").write_text('[task]\nname = "digits"\n')
    (file.parent / "other" / "epochs-1_seed-1").mkdir(parents=True)
    (file.parent / "other" / "epochs-1_seed-1" / "letter.txt").touch()
    assert cli.run(["sim", "sweep", *arguments]) == 2
    assert words in " ".join(capfd.readouterr().err.split())
    assert not (file.parent / "runs").exists()


@pytest.mark.extended
def test_a_sweep_runs_every_variant_with_every_seed_and_compares_them(
    file: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(["sim", "sweep", "small.toml", "--out", "swept", "--jobs", "2"]) == 0
    captured = capfd.readouterr()
    names = ["epochs-1_seed-1", "epochs-1_seed-2", "epochs-2_seed-1", "epochs-2_seed-2"]
    models = digests(Path("swept"))
    assert list(models) == names
    assert len(set(models.values())) == 4
    assert [line.split()[:3] for line in captured.out.splitlines()[1:]] == [["epochs", "1", "2"], ["epochs", "2", "2"]]
    assert all(f"{name}: " in captured.err for name in names)
    assert "for details: fl sim compare swept, or fl sim report swept" in captured.err
    assert not list(Path("swept").glob("*.log"))

    # The models equal those of sequential runs in this process.
    for variant in Scenario.from_file(file).variants()[::3]:
        simulate(variant.scenario, Path("alone") / variant.name)
    assert digests(Path("alone")).items() <= models.items()

    # Completed runs are skipped; a missing run is repeated with the same result.
    shutil.rmtree("swept/epochs-2_seed-1")
    before = Path("swept/epochs-1_seed-1/events.jsonl").read_bytes()
    assert cli.run(["sim", "sweep", "small.toml", "--out", "swept", "--json"]) == 0
    captured = capfd.readouterr()
    assert captured.err == ""
    reported = json.loads(captured.out)
    assert [run["name"] for run in reported["runs"]] == names
    assert [run["settings"] for run in reported["runs"]] == [{"training.epochs": epochs} for epochs in (1, 1, 2, 2)]
    assert {run["name"]: run["model_digest"] for run in reported["runs"]} == models
    assert [bool(run["expected"]) for run in reported["runs"]] == [True, True, False, False]
    assert Path("swept/epochs-1_seed-1/events.jsonl").read_bytes() == before

    # A different sweep cannot use the same directory.
    assert cli.run(["sim", "sweep", "small.toml", "--out", "swept", "--set", "run.rounds=3"]) == 2
    assert "swept/epochs-1_seed-1 was started with a different [run] table" in " ".join(capfd.readouterr().err.split())


@pytest.mark.extended
def test_a_failed_or_crashed_run_is_reported_and_the_others_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("fragile.py").write_text(FRAGILE)
    tables = SCENARIO.partition("[sweep]")[0].replace('"digits"', '"fragile:Fragile"')
    tables = tables.replace("sites_every = 0", "sites_every = 0\ncentre_every = 2")
    Path("fragile.toml").write_text(f'{tables}\n[sweep]\n"task.how" = ["dies", "fails", "well"]\n')
    assert cli.run(["sim", "sweep", "fragile.toml", "--out", "swept", "--jobs", "1"]) == 1
    captured = capfd.readouterr()
    output = " ".join(captured.err.split())
    assert "how-dies: failed: its process was killed by SIGKILL" in output
    assert "how-fails: failed: round 1: " in output
    assert "RuntimeError: no data today (at fragile.py:" in output
    assert "how-well: accuracy " in output
    assert "fl: error: 2 of 3 runs failed: how-dies, how-fails" in output
    assert "fl: hint: to retry them: fl sim sweep fragile.toml --out swept" in output
    assert "well" in captured.out
    assert load_state(Path("swept/how-well")).status == "completed"
    assert "no data today" in Path("swept/how-fails.log").read_text()


@pytest.mark.extended
def test_invalid_runs_leave_no_journal_and_missed_expectations_are_reported(
    file: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    file.write_text(SCENARIO.replace("rounds = { at_least = 2 }", "accuracy = { at_least = 0.999 }"))
    large = ["--set", "sweep.population.sites=[4, 2000]", "--seeds", "1"]
    assert cli.run(["sim", "sweep", "small.toml", "--out", "swept", "--jobs", "1", *large]) == 1
    captured = capfd.readouterr()
    output = " ".join(captured.err.split())
    assert "epochs-1_sites-2000_seed-1: failed: 1438 examples are too few for 2000 sites" in output
    assert "missed: epochs-1_sites-4_seed-1: accuracy at least 0.999 expected, reached 0." in output
    assert output.count("missed: ") == 1  # two epochs are not what the scenario says
    assert "2 of 4 runs failed" in output
    assert sorted(digests(Path("swept"))) == ["epochs-1_sites-4_seed-1", "epochs-2_sites-4_seed-1"]
    assert len(list(Path("swept").iterdir())) == 2
    assert "epochs 2" in captured.out

    shutil.rmtree("swept/epochs-2_sites-4_seed-1")
    assert (
        cli.run(
            [
                "sim",
                "sweep",
                "small.toml",
                "--out",
                "swept",
                "--jobs",
                "1",
                "--seeds",
                "1",
                "--set",
                "sweep={population={sites=[4]}, training={epochs=[1]}}",
            ]
        )
        == 1
    )
    assert "fl: error: 1 expectation is not met" in capfd.readouterr().err


@contextlib.contextmanager
def sweeping(*arguments: str, cwd: Path) -> Iterator[subprocess.Popen[str]]:
    argv = [FL, "sim", "sweep", *arguments]
    process = subprocess.Popen(argv, cwd=cwd, stderr=subprocess.PIPE, text=True, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


def members(group: int) -> set[int]:
    """Return the live processes of a process group."""
    found = set()
    for status in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = status.read_text().rpartition(")")[2].split()
            if int(fields[2]) == group and fields[0] != "Z":
                found.add(int(status.parent.name))
    return found


@pytest.mark.extended
@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="needs /proc")
@pytest.mark.parametrize(
    "to_all",
    [
        pytest.param(True, id="as a terminal sends it"),
        pytest.param(False, id="to the command alone"),
    ],
)
def test_ctrl_c_stops_all_processes_and_the_sweep_resumes_to_the_same_models(
    file: Path, to_all: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    # On a slow machine the trial might choose a different mode the second time, which changes the last digits.
    file.write_text(file.read_text() + '\n[engine]\nmode = "sequential"\n')
    long = ["small.toml", "--set", "run.rounds=30", "--seeds", "1"]
    with sweeping(*long, "--out", "swept", "--jobs", "2", cwd=file.parent) as process:
        wait_until(lambda: committed(Path("swept")) >= 3)
        (os.killpg if to_all else os.kill)(process.pid, signal.SIGINT)
        _, output = process.communicate(timeout=60)
        assert process.returncode == cli.INTERRUPTED, output
        assert "Traceback" not in output
        assert "to resume: fl sim sweep small.toml --out swept --seeds 1 --set run.rounds=30" in output
        wait_until(lambda: not members(process.pid), timeout_s=10)
    rounds = committed(Path("swept"))
    assert 3 <= rounds < 60
    assert cli.run(["sim", "sweep", *long, "--out", "swept"]) == 0
    assert committed(Path("swept")) == 60
    scenario = Scenario.from_file(file).changed({"run.rounds": 30, "sweep.seeds": [1]})
    for variant in scenario.variants():
        simulate(variant.scenario, Path("alone") / variant.name)
    assert digests(Path("alone")) == digests(Path("swept"))


@pytest.mark.extended
@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="needs /proc")
def test_a_killed_sweep_leaves_no_process_and_can_be_resumed(file: Path) -> None:
    long = ["small.toml", "--set", "run.rounds=30", "--seeds", "1", "--out", "swept"]
    with sweeping(*long, cwd=file.parent) as process:
        wait_until(lambda: committed(Path("swept")) >= 3)
        process.kill()
        wait_until(lambda: not members(process.pid), timeout_s=30)
    assert committed(Path("swept")) < 60
    assert cli.run(["sim", "sweep", *long]) == 0
    assert committed(Path("swept")) == 60


@pytest.mark.extended
def test_a_terminal_shows_one_bar_for_all_runs(file: Path) -> None:
    mine, theirs = pty.openpty()
    argv = [FL, "sim", "sweep", "small.toml", "--out", "swept", "--seeds", "1"]
    environment = {**os.environ, "COLUMNS": "120", "TERM": "xterm"}
    with subprocess.Popen(argv, cwd=file.parent, stdout=subprocess.DEVNULL, stderr=theirs, env=environment) as process:
        os.close(theirs)
        shown = b""
        with contextlib.suppress(OSError):  # the end of a terminal whose process is gone
            while piece := os.read(mine, 4096):
                shown += piece
    os.close(mine)
    assert process.returncode == 0
    text = re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", shown.decode())
    assert "4/4 rounds 2 of 2 runs left: " in text
    assert "epochs-2_seed-1: training accuracy" in text
