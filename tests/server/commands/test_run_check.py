"""``fl run check`` and ``fl sim run --dry-run``: validation without a running federation."""

import json
import os

import pytest

from fl import cli
from fl.errors import UnreachableError
from tests.support.pages import ROOT

EXAMPLES = ROOT / "examples"


@pytest.mark.parametrize("what", ["digits/run.toml", "own_task/run.toml", "own_strategy/run.toml", "flower_app"])
@pytest.mark.parametrize("command", ["run check", "sim run --dry-run"])
def test_valid_examples_pass_the_check(command, what, capsys, monkeypatch):
    monkeypatch.setattr("sys.path", [*__import__("sys").path])
    assert cli.run([*command.split(), str(EXAMPLES / what)]) == 0
    assert " can be run: " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('[task]\nname = "digits"\nhiden = 3\n', "unknown key task.hiden"),
        ('[task]\nname = "digits"\n[strategy]\nname = "fedavgg"\n', "unknown strategy fedavgg"),
        ('[task]\nname = "digits"\n[strategy]\nname = "median"\n[secagg]\n', "median"),
        ('[task]\nname = "no_such_module:Wards"\n', "no_such_module"),
    ],
)
@pytest.mark.parametrize("command", ["run check", "sim run --dry-run"])
def test_an_invalid_run_file_fails_with_the_cause(command, text, words, tmp_path, capsys):
    (tmp_path / "run.toml").write_text(text)
    assert cli.run([*command.split(), str(tmp_path / "run.toml"), "--json"]) == 2
    assert words in json.loads(capsys.readouterr().out)["error"]


@pytest.mark.parametrize("command", ["run check", "sim run --dry-run", "run start"])
def test_a_run_file_can_be_a_pipe(command, tmp_path, capsys, monkeypatch):
    """A rollout sends its smoke test to ``fl run start /dev/stdin``. Here, that command finds no centre."""
    monkeypatch.chdir(tmp_path)
    reading, writing = os.pipe()
    os.write(writing, b'[task]\nname = "digits"\n[round]\ndeadline_s = 60\ndeadline_factor = 2\n')
    os.close(writing)
    with os.fdopen(reading):
        status = cli.run([*command.split(), f"/dev/fd/{reading}"])
    printed = "".join(capsys.readouterr())
    assert status == (UnreachableError.exit_status if command == "run start" else 0), printed
    assert "round.deadline_factor" in printed  # the warning about a setting without effect


def test_every_run_of_a_sweep_is_checked(tmp_path, capsys):
    sweep = '[task]\nname = "digits"\n[sweep]\nseeds = [1, 2]\n"round.cohort" = [5, 50]\n'
    (tmp_path / "sweep.toml").write_text(sweep)
    assert cli.run(["sim", "run", "--dry-run", str(tmp_path / "sweep.toml")]) == 2
    assert "round.cohort is 50, but there are only 10 sites" in capsys.readouterr().err
