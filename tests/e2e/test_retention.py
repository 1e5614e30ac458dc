"""A real federation's runs are deleted, and their models are then used in every way."""

import contextlib
import json
import os
import sqlite3
from pathlib import Path

import numpy as np
import pytest

from fl import cli
from fl.flower.wire.leftovers import stored_runs
from tests.support.real_centre import RealCentre
from tests.support.retention import row_counts

pytestmark = [pytest.mark.federation, pytest.mark.timeout(1500), pytest.mark.extended]

EXAMPLES = Path(__file__).parents[2] / "examples"
PRIVATE = 'run = { rounds = 1 }\ntask = { name = "digits" }\nsecagg = {}\nprivacy = { epsilon = 4.0 }\n'
TASK = """
from dataclasses import dataclass
import torch
from fl import Task

@dataclass(frozen=True)
class Signs(Task):
    def model(self):
        return torch.nn.Linear(1, 2, bias=False)
    def train_data(self, site):
        x = torch.linspace(-3, 3, 200).reshape(-1, 1)
        return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())
    def evaluation_data(self, site):
        inputs, targets = self.train_data(site).tensors
        return torch.utils.data.TensorDataset(inputs * 1.001, targets)
"""
CUSTOM = 'run = { rounds = 2 }\ntask = { name = "signs:Signs" }\ntraining = { learning_rate = 0.5, epochs = 3 }\n'
MIN_ONLINE = "round = { min_online = 3 }\n"
RECORD_LATE_CONTEXTS = """
CREATE TABLE late_contexts (number INTEGER);
CREATE TRIGGER late_context AFTER UPDATE ON series_context BEGIN INSERT INTO late_contexts VALUES (1); END;
"""
"""Flower updates a context after its run has finished, which races with the purge. This leaves a row every time."""


@pytest.fixture
def centre(tmp_path):
    centre = RealCentre(tmp_path, sites=3)
    yield centre
    centre.end()


def test_deleted_runs_leave_nothing_but_models_that_still_work(centre, tmp_path, monkeypatch, capsys):
    home = centre.home
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDFLEET_SERVER_HOME", str(home.path))

    def fl(line):
        status, printed = cli.run(line.split()), capsys.readouterr()
        assert status == 0, printed.err
        return json.loads(printed.out) if line.endswith("--json") else printed.out

    def start(run_file):
        Path("run.toml").write_text(MIN_ONLINE + run_file)
        return fl("run start run.toml --json")["run"]

    def ledgers():
        files = (path for folder in tmp_path.glob("*/secagg") for path in folder.rglob("*") if path.is_file())
        return {path: path.read_bytes() for path in files} | {"spent": fl("site privacy --home site-1")}

    with contextlib.closing(sqlite3.connect(home.superlink_database, timeout=60)) as db:
        db.executescript(RECORD_LATE_CONTEXTS)
    Path("signs.py").write_text(TASK)
    private = start(PRIVATE)
    start(f"secagg = false\n{CUSTOM}")  # the votes are listed by site
    Path("signs.py").unlink()
    fl(f"run start --app {EXAMPLES / 'flower_app'} --run-config rounds=1")
    fl("model vote 2")
    with centre.client() as client:
        names, cards = [run.name for run in client.runs()], [client.model_card(str(number)) for number in (1, 2, 3)]
        files = [b"".join(client.download(str(number))) for number in (1, 2, 3)]
        checkpoint, before = client.model("1").path, ledgers()

        fl(f"run delete {' '.join(names)} --yes")
        centre.wait(
            lambda: not stored_runs(home.superlink_database) and not any(home.run_folders.glob("[0-9]*")), "the purge"
        )
        assert (client.runs(), os.listdir(home.runs), os.listdir(home.superlink / "flower/apps")) == ([], [], [])
        assert row_counts(home.superlink_database).keys() <= {
            "alembic_version",
            "node",
            "nonce_store",
            "objectstore_locks",
            "sqlite_sequence",
        }
        assert ledgers() == before
        for number, (card, file) in enumerate(zip(cards, files, strict=True), 1):
            now = client.model_card(str(number))
            assert (now.model.metrics, now.model.app) == (card.model.metrics, card.model.app)
            assert (now.data, now.privacy, now.config) == (card.data, card.privacy, card.config)
            assert len(now.votes) == (number == 2)
            assert b"".join(client.download(str(number))) == file

        assert fl("model evaluate 2 --json")["models"][0]["metrics"]["accuracy"] == 1.0
        assert len(fl("model vote 2 --json")["sites"]) == 3
        lineage = fl("model export 1 digits.onnx --json")["manifest"]["lineage"]
        assert (lineage["run"], 0 < lineage["epsilon"] <= 4) == (private, True)
        np.save("images.npy", np.zeros((2, 8, 8), np.float32))
        assert len(fl("model predict digits.onnx images.npy").splitlines()) == 3
        fl("model promote 1 production")
        fl("model key release.key")
        fl("model release production --key release.key --detach")
        assert client.serving("production").releases[0].model == 1
        child = start(f'run = {{ rounds = 1, initial_model = "{checkpoint}" }}\ntask = {{ name = "digits" }}\n')
        assert client.run(child).models == (4,)
        assert client.verify_audit().holds
