"""Each process is killed during a file transfer, and the final model is bit-identical to the simulation's.

The model is 20 MB and updates use 16 bits. Set FEDFLEET_MODEL_MB=200 for a larger model.
"""

import contextlib
import json
import os
import signal
from pathlib import Path

import pytest

from fl.journal.event_log import load_state
from fl.runfile import RunConfig
from simulations import simulate
from tests.support.policies import opened
from tests.support.up import Up, fl, processes_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SIZE = int(os.environ.get("FEDFLEET_MODEL_MB", "20")) * 10**6
RUN_FILE = f"""
secagg = false
[run]
rounds = 3
seed = 1
[task]
name = "digits"
network = "mlp"
hidden = {SIZE // 300}
[training]
max_batches = 1
learning_rate = 0.0001
[round]
min_online = 1
encoding = "bfloat16"
attempts = 5
deadline_s = 600
[evaluation]
sites_every = 0
"""


def test_each_process_is_killed_in_the_middle_of_a_file(tmp_path):
    home, file = tmp_path / "home", tmp_path / "run.toml"
    site = home / "sites" / "site-1"
    down, up = (site / "files", "*.part"), (home / "server" / "files", "*/*.part")
    file.write_text(RUN_FILE)

    def sizes(way):
        with contextlib.suppress(FileNotFoundError):
            return {path: path.stat().st_size for path in way[0].glob(way[1])}
        return {}

    def kill(words, way, number):
        """Kill a process once a file of that round has grown. A partial file must never shrink."""
        wait_until(lambda: (journal / "events.jsonl").exists() and number in load_state(journal).rounds, 240)
        before = sizes(way)

        def has_grown():
            grown = [size - before.get(path, 0) for path, size in sizes(way).items()]
            assert min(grown, default=0) >= 0, "a transfer restarted from the beginning"
            return max(grown, default=0) > SIZE / 12

        wait_until(has_grown, 240, tick_s=0.02)
        os.kill(min(pid for pid, argv in processes_of(home).items() if words in argv), signal.SIGKILL)

    federation = Up(home, "--num-sites", "1", "--task", "digits")
    try:
        rate = 8 * SIZE / 10**6 / 4  # four seconds for a file
        (site / "policy.toml").write_text(
            opened(f"[limits]\ndownload_mbit_per_s = {rate}\nupload_mbit_per_s = {rate / 2}\n")
        )
        journal = Path(json.loads(fl("run", "start", file, "--detach", "--json", home=home).stdout)["journal"])
        for way in (down, up):
            kill("edge.link", way, 1)
            kill("server gateway", way, 1)
        kill("edge.runner", down, 2)
        kill("flower-superlink", up, 2)
        kill("flower-supernode", up, 2)
        kill("flwr-serverapp", down, 3)
        wait_until(lambda: load_state(journal).status in ("completed", "failed"), 300)
    finally:
        federation.end()
    state = load_state(journal)
    assert (state.status, state.sessions) == ("completed", 2)
    assert state.rounds[3].landed["site-1"].size_bytes == 2 * state.initialised.parameters
    assert json.loads((site / "usage.json").read_text())["down_bytes"] < 3.05 * SIZE
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "site-1").symlink_to(site / "data")
    calm = simulate(RunConfig.from_file(file), tmp_path / "calm", sites=1, data=tmp_path / "data", exact=True)
    assert state.model_digest == calm.model_digest
