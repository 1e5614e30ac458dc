"""Loader workers run at deployed sites, and give the model of a simulation."""

import json
import subprocess
from pathlib import Path

import pytest
import tomli_w

from fl.journal.event_log import load_state
from tests.e2e.test_control_plane import model_of
from tests.support.real_centre import RealCentre
from tests.support.up import FL, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

TASK = """
import torch
from torch.utils.data import DataLoader, Dataset, get_worker_info
import fl

class Noise(Dataset):
    def __init__(self, scale):
        self.scale = scale

    def __len__(self):
        return 64

    def __getitem__(self, index):
        return self.scale * torch.rand(3) + (get_worker_info() is not None), index % 2

class Augmented(fl.Task):
    def model(self):
        return torch.nn.Linear(3, 2)

    def train_data(self, site):
        return DataLoader(Noise(int(site.id[-1])), 8, shuffle=True, num_workers=2)

    evaluation_data = train_data

    def loss(self, model, inputs, targets):
        assert len(inputs) < 8 or inputs.min() >= 1, "the batch is not from a worker"
        return super().loss(model, inputs, targets)
"""


def test_a_deployment_with_workers_equals_its_simulation(tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    config = {
        "run": {"rounds": 2, "seed": 3, "keep_loaded": True},
        "task": {"name": "augmented:Augmented"},
        "round": {"min_online": 2, "quorum": 2},
        "evaluation": {"sites_every": 1},
        "secagg": False,
    }
    (folder / "augmented.py").write_text(TASK)
    (folder / "run.toml").write_text(tomli_w.dumps(config))
    (tmp_path / "centre").mkdir()
    centre = RealCentre(tmp_path / "centre", sites=0)
    try:
        centre.start_sites({"site-1": {}, "site-2": {}})
        deployed = fl("run", "start", folder / "run.toml", "--detach", "--json", home=centre.home.path)
        assert deployed.returncode == 0, deployed.stderr
        journal = Path(json.loads(deployed.stdout)["journal"])
        centre.wait(lambda: load_state(journal).ended, "the run")
    finally:
        centre.end()
    assert load_state(journal).status == "completed", load_state(journal).ended
    options = ["--num-sites", "2", "--mode", "pool", "--workers", "2", "--out", tmp_path / "simulated"]
    simulated = subprocess.run([FL, "sim", "run", folder / "run.toml", *options], capture_output=True, text=True)
    assert simulated.returncode == 0, simulated.stderr
    assert model_of(journal, 2) == model_of(tmp_path / "simulated", 2)
