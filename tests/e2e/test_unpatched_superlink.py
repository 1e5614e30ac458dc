"""The patches to SuperLink affect performance only: a federation trains without them."""

import json

import pytest

from fl.system.processes.supervision import program
from server.processes.superlink import UNPATCHED
from tests.support.up import Up, fl, processes_of

pytestmark = [pytest.mark.federation, pytest.mark.extended]

RUN_FILE = """
secagg = false
[run]
rounds = 1
[task]
name = "digits"
network = "mlp"
[round]
min_online = 2
"""


def test_two_sites_train_a_round_on_an_unpatched_superlink(tmp_path):
    (tmp_path / "run.toml").write_text(RUN_FILE)
    federation = Up(tmp_path / "home", "--num-sites", "2", "--task", "digits", **{UNPATCHED: "1"})
    try:
        # Only the launcher in the home applies patches. This process runs the script that flwr installed.
        (command,) = (line for line in processes_of(federation.home).values() if "--enable-supernode-auth" in line)
        assert f" {program('flower-superlink')} --host " in command
        assert not list(federation.home.glob("superlink/bin/flower-superlink"))

        done = fl("run", "start", tmp_path / "run.toml", "--json", home=federation.home)
        assert done.returncode == 0, done.stderr
        shown = json.loads(fl("run", "show", json.loads(done.stdout)["run"], "--json", home=federation.home).stdout)
        assert (shown["status"], shown["rounds"][0]["survivors"]) == ("completed", 2)
    finally:
        federation.end()
