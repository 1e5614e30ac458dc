"""The SuperLink launcher, which requeues lost messages and then executes SuperLink."""

import subprocess
import sys

import pytest

from server.flower.superlink import requeue
from tests.support.superlink_state import SuperLink


@pytest.mark.cold  # a fork does not really execute the program
def test_the_command_requeues_and_then_executes_the_program(tmp_path, capfd):
    superlink = SuperLink(tmp_path / "state.db")
    superlink.send()
    superlink.given()
    program = [sys.executable, "-c", "print('in its place')"]
    subprocess.run(requeue.argv(superlink.path, tmp_path / "ledger.db", program), check=True)
    out, err = capfd.readouterr()
    assert (out, err) == ("in its place\n", "requeued: 1 message, 0 replies\n")
    assert len(superlink.given()) == 1
