"""Check the fleet's Helm command lines, and the test double's flags, against real Helm binaries."""

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.support.charts import tools
from tests.support.fleet.doubles import HELM_FLAGS

CASES = Path(__file__).parent / "cases/operations"


def helm(version):
    """The program of Helm 3 or 4."""
    try:
        return tools.program("helm", tools.HELM_3) if version == "3" else tools.program()
    except tools.NoHelmError as err:
        pytest.skip(str(err))


def lines():
    """Return the Helm arguments that the fleet's operations use."""
    for path in CASES.glob("helm.*/*.json"):
        for command in json.loads(path.read_text()).get("commands", ()):
            inner = shlex.split(command["run"])[-1]
            if found := re.search(r"helm (--kubeconfig .*)", inner):
                yield shlex.split(found[1])


def refusal(program, words):
    """Return Helm's complaint about a command line. ``--help`` prevents it from doing anything."""
    done = subprocess.run([program, *words, "--help"], capture_output=True, text=True, check=False)
    return done.stderr.strip() if done.returncode else ""


def test_helm_4_accepts_every_command_of_the_fleet():
    program, asked = helm("4"), {tuple(words) for words in lines()}
    assert {words[2] for words in asked} >= {"upgrade", "rollback", "uninstall"}
    assert {refusal(program, words) for words in asked} == {""}


@pytest.mark.extended
@pytest.mark.parametrize("version", ["3", "4"])
def test_the_double_accepts_the_same_flags_as_its_helm_version(version):
    program = helm(version)
    for flag in {flag for flags in HELM_FLAGS.values() for flag in flags.split()}:
        real = [refusal(program, [command, f"{flag}=1"]) for command in ("upgrade", "history", "version")]
        is_known = any("unknown" not in words for words in real)
        assert is_known == (flag in HELM_FLAGS[version].split()), (version, flag, real)
