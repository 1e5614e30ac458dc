"""Parity on real Flower processes: ``fl sim parity`` reproduces a deployed run bit for bit."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from fl.arrays import ArrayFile, Layout
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state, read
from fl.system.files import write_atomic
from fl.workflows.complete_model import trained_arrays
from tests.support.policies import merged
from tests.support.up import FL, Up, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

# The round closes when two of three sites have replied, so the machine's load decides the survivors, not the seed.
RUN_FILE = """
secagg = false
[run]
name = "parity"
rounds = 3
seed = 11
[task]
name = "digits"
network = "mlp"
[training]
epochs = 2
[strategy]
name = "fedyogi"
[round]
cohort = 2
over_selection = 0.5
min_online = 3
[evaluation]
sites_every = 2
"""


def test_a_deployed_run_with_random_survivors_is_simulated_bit_for_bit(tmp_path: Path) -> None:
    home = tmp_path / "home"
    (tmp_path / "run.toml").write_text(RUN_FILE)
    federation = Up(home, "--num-sites", "3", "--task", "digits", "--split", "dirichlet", "--alpha", "1.0")
    try:
        done = fl("run", "start", tmp_path / "run.toml", "--json", home=home)
        assert done.returncode == 0, done.stderr
    finally:
        federation.end()
    journal = Path(json.loads(done.stdout)["journal"])
    closed = [record.event for record in read(journal) if isinstance(record.event, events.RoundClosed)]
    assert [len(event.survivors) for event in closed] == [2, 2, 2]

    def parity(*options: str) -> subprocess.CompletedProcess[str]:
        argv = [FL, "sim", "parity", str(journal), "--json", *options]
        return subprocess.run(argv, capture_output=True, text=True, timeout=300)

    proved = parity()
    assert proved.returncode == 0, proved.stdout + proved.stderr
    facts = json.loads(proved.stdout)
    assert facts["is_same"]
    assert [it["round"] for it in facts["rounds"]] == [0, 1, 2, 3]

    swapped = tmp_path / "swapped"
    swapped.mkdir()
    for name, other in (("site-1", "site-2"), ("site-2", "site-3"), ("site-3", "site-1")):
        (swapped / name).symlink_to(home / "sites" / other / "data")
    refuted = parity("--data", str(swapped))
    assert refuted.returncode == 1, refuted.stdout + refuted.stderr
    assert json.loads(refuted.stdout)["parts_at"] == 1


HEAD = """
from fl.tasks.builtin.digits import Digits

class Head(Digits):
    def model(self):
        model = super().model()
        model[1].requires_grad_(False)
        return model
"""
HEAD_RUN = """
[run]
rounds = 2
seed = 1
[task]
name = "head:Head"
network = "mlp"
[round]
min_online = 3
[evaluation]
sites_every = 0
"""


def test_a_head_on_a_frozen_base_matches_its_simulation_and_16_bit_secure_aggregation(tmp_path: Path) -> None:
    home, journals = tmp_path / "home", []
    (tmp_path / "head.py").write_text(HEAD)
    federation = Up(home, "--num-sites", "3", "--task", "digits")
    try:
        for secagg in ("false", '{ profile = "packed16", clip = 1.0, weight_cap = 400 }'):
            (tmp_path / "run.toml").write_text(f"secagg = {secagg}{HEAD_RUN}")
            done = fl("run", "start", tmp_path / "run.toml", "--json", home=home)
            assert done.returncode == 0, done.stderr
            journals.append(Path(json.loads(done.stdout)["journal"]))
    finally:
        federation.end()
    with ArrayFile(model_path(journals[0], 2)) as plain, ArrayFile(model_path(journals[1], 2)) as masked:
        assert Layout.of(trained_arrays(plain)).size == 650
        assert 0 < abs(plain.vector_P - masked.vector_P).max() < 1e-3
    for journal in journals:
        proved = subprocess.run([FL, "sim", "parity", journal, "--json"], capture_output=True, text=True, timeout=300)
        assert json.loads(proved.stdout)["is_same"], proved.stderr


def test_a_thin_run_on_a_slow_connection_reports_its_transfer_and_matches_its_simulation(tmp_path: Path) -> None:
    home = tmp_path / "home"
    (tmp_path / "run.toml").write_text(
        'run = { rounds = 2, seed = 1, trial = false }\ntask = { name = "digits", network = "mlp", hidden = 2000 }\n'
        'round.min_online = 3\nevaluation.sites_every = 0\nsecagg = { profile = "thin", weight_cap = 0 }\n'
    )
    federation = Up(home, "--num-sites", "3", "--task", "digits")
    try:
        for policy in home.glob("sites/*/policy.toml"):
            write_atomic(policy, merged(policy.read_text(), "limits.download_mbit_per_s = 0.3"))
        done = fl("run", "start", tmp_path / "run.toml", "--json", home=home)
        assert done.returncode == 0, done.stderr
    finally:
        federation.end()
    journal = Path(json.loads(done.stdout)["journal"])
    state = load_state(journal)
    (stage,) = (stage for stage in state.round(1).stages if stage.stage == "mask")
    assert stage.transfer_s
    assert [state.round(number).sum.attempt for number in (1, 2)] == [1, 1]
    proved = subprocess.run([FL, "sim", "parity", journal, "--json"], capture_output=True, text=True, timeout=300)
    assert json.loads(proved.stdout)["is_same"], proved.stderr
