"""A deployed model is evaluated on examples that it was not trained on, and its file is complete."""

import json
import shutil

import numpy as np
import pandas as pd
import pytest
from safetensors.torch import load_file

from fl.tasks.builtin.tabular import Tabular
from tests.support.up import Up, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

COLUMNS = [f"x{number}" for number in range(20)]
TASK = f'target = "ill"\nclasses = [0, 1]\ngroup = "patient"\ncolumns = {json.dumps(COLUMNS)}\n'
FROZEN = """
from dataclasses import dataclass

from fl.tasks.builtin.tabular import Tabular


@dataclass(frozen=True, kw_only=True)
class Frozen(Tabular):
    def model(self):
        model = super().model()
        model[0].requires_grad_(False)
        return model
"""


def coin_flips(rows, seed):
    values = np.random.default_rng(seed).integers(0, 10, (rows, 21))
    frame = pd.DataFrame(values[:, 1:], columns=COLUMNS)
    return frame.assign(ill=values[:, 0] % 2, patient=[f"{seed}-{row}" for row in range(rows)])


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    folder = tmp_path_factory.mktemp("split")
    coin_flips(20, 0).to_csv(folder / "all.csv", index=False)
    (folder / "up.toml").write_text(f'[task]\nname = "tabular"\npath = "all.csv"\n{TASK}')
    running = Up(folder / "home", "--num-sites", "2", "--task", str(folder / "up.toml"))
    yield running
    running.end()


def export(federation, rows, *, shuffled=False):
    for seed, table in enumerate(sorted(federation.home.rglob("shard.parquet")), 1):
        frame = coin_flips(rows, seed)
        (frame.sample(frac=1, random_state=0) if shuffled else frame).to_parquet(table, index=False)


def train(federation, folder, *, name="tabular", tables=""):
    """The registry's models of a new run, newest first."""
    export(federation, 300)
    (folder / "run.toml").write_text(
        f'secagg = false\n[task]\nname = "{name}"\n{TASK}[run]\nrounds = 3\nseed = 1\n[training]\nepochs = 30\n{tables}'
    )
    done = fl("run", "start", folder / "run.toml", home=federation.home)
    assert done.returncode == 0, done.stderr
    models = json.loads(fl("model", "list", "--json", home=federation.home).stdout)
    return [model for model in models if model["run"] == models[0]["run"]]


def test_one_more_patient_does_not_let_a_model_of_coin_flips_pass_a_gate(federation, tmp_path):
    final, best = train(federation, tmp_path, tables="[journal]\nkeep_models = 1\n")
    assert (final["round"], best["round"]) == (3, 1)
    assert fl("model", "download", best["number"], tmp_path / "best", home=federation.home).returncode == 0
    export(federation, 301, shuffled=True)
    (tmp_path / "gate.toml").write_text("[sites.accuracy]\nat_least = 0.65\n")
    done = fl("model", "gate", final["number"], tmp_path / "gate.toml", "--json", home=federation.home)
    (verdict,) = json.loads(done.stdout)
    assert (done.returncode, verdict["warnings"]) == (2, [])
    assert verdict["found"] == pytest.approx(final["metrics"]["sites"]["accuracy"], abs=0.02)


def test_a_gate_compares_a_model_with_a_baseline_of_another_architecture(federation, tmp_path):
    (tmp_path / "gate.toml").write_text("[against.loss]\nat_most = 100\n")
    export(federation, 300)
    losses = []
    for options in ("", 'hidden = [4]\nnormalisation = "batch"\n'):
        (tmp_path / "run.toml").write_text(
            f'secagg = false\n[task]\nname = "tabular"\n{TASK}{options}[run]\nrounds = 1\n'
        )
        number = json.loads(fl("run", "start", tmp_path / "run.toml", "--json", home=federation.home).stdout)["model"]
        done = fl("model", "promote", number, "any", "--gate", tmp_path / "gate.toml", "--json", home=federation.home)
        assert done.returncode == 0, done.stdout
        card = json.loads(fl("model", "list", "--json", home=federation.home).stdout)[0]
        losses.append(card["metrics"]["sites"]["loss"])
    assert json.loads(done.stdout)["checks"][0]["found"] == pytest.approx(losses[1] - losses[0], abs=1e-5)


def test_a_model_that_splits_by_position_warns_once_the_data_has_changed(federation, tmp_path):
    model, *_ = train(federation, tmp_path, tables='[evaluation]\nsplit = "position"\n')
    assert fl("model", "promote", model["number"], "old", home=federation.home).returncode == 0
    shutil.rmtree(federation.home / "runs" / model["run"])  # a promoted model outlives its journal
    assert "warning" not in fl("model", "evaluate", "old", home=federation.home).stderr
    export(federation, 301)
    (tmp_path / "gate.toml").write_text("[sites.accuracy]\nat_least = 0.0\n")
    for command in (["evaluate", "old"], ["vote", "old"], ["gate", "old", tmp_path / "gate.toml"]):
        done = fl("model", *command, home=federation.home)
        assert "warning: site-1, site-2: the data has changed since training" in done.stderr
        assert (done.returncode == 0) == (command[0] != "gate")


def test_the_download_of_a_model_with_frozen_layers_loads_strictly(federation, tmp_path):
    (tmp_path / "frozen.py").write_text(FROZEN)
    model, *_ = train(federation, tmp_path, name="frozen:Frozen")
    done = fl("model", "download", model["number"], tmp_path / "model", home=federation.home)
    assert done.returncode == 0, done.stderr
    whole = Tabular(target="ill", classes=(0, 1), columns=tuple(COLUMNS)).model()
    whole.load_state_dict(load_file(tmp_path / "model"))
    assert model["parameters"] == sum(it.numel() for it in whole[1:].parameters())
