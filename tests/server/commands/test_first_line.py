"""``fl up`` and ``fl demo`` print their first line before any slow import."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, sys
from fl import cli, console

def say(text):
    print(text, *sorted({"flwr", "httpx", "numpy", "sqlalchemy", "torch"} & set(sys.modules)), sep="|", flush=True)
    os._exit(0)

console.say = say
cli.run(sys.argv[1:])
"""


@pytest.mark.parametrize("command", ["up", "demo"])
def test_the_first_line_waits_for_no_large_import(command, tmp_path):
    argv = [sys.executable, "-c", PROGRAM, command, "--home", str(tmp_path)]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    assert result.stdout == f"starting a SuperLink and 3 sites in {tmp_path}\n", result.stderr
