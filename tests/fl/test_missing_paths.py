"""A path that does not exist is reported as that, and no other argument is blamed for it."""

import re

import pytest

from fl import cli

COMMANDS = [
    "run start nosuch -c x=1",
    "run start nosuch.toml -c x=1",
    "run start --app nosuch",
    "run start --app nosuch --label a=b",
    "run start --app . -c nosuch.toml",
    "run check nosuch",
    "run show runs/nosuch",
    "run show 1 --home nosuch",
    "run stop 1 --home nosuch",
    "run list --token-file nosuch",
    "run list --ca nosuch",
    "server status --home nosuch",
    "run report nosuch",
    "run budget nosuch",
    "sim run nosuch -c x=1",
    "sim run nosuch --backend ray",
    "sim run nosuch/app --backend ray",
    "sim run nosuch --dry-run",
    "sim sweep nosuch",
    "sim compare nosuch",
    "sim report nosuch",
    "sim parity nosuch",
    "sim parity . --data nosuch",
    "sim train nosuch/run",
    "sim train digits --data nosuch",
    "data inspect nosuch.toml",
    "data inspect digits --data nosuch",
    "up --task digits --data nosuch",
    "up --task nosuch/run",
    "server show --home nosuch",
    "server roster install nosuch",
    "site status --home nosuch",
    "fleet bundle build bundle.yaml --key nosuch",
    "fleet bundle verify nosuch",
    "fleet bundle verify . --signers nosuch",
]


@pytest.mark.parametrize("command", COMMANDS)
def test_the_error_names_the_missing_path(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.run(command.split()) in (2, 4)
    (error,) = (line for line in capsys.readouterr().err.splitlines() if line.startswith("fl: error:"))
    assert "nosuch" in error
    assert re.search("no such (file|directory)", error)
    assert not any(tmp_path.iterdir())


def test_listing_the_runs_of_a_missing_home_warns(tmp_path, capsys):
    assert cli.run(["run", "list", "--home", str(tmp_path / "nosuch")]) == 0
    assert f"warning: no such directory: {tmp_path / 'nosuch'}" in capsys.readouterr().err
