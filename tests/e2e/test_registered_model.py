"""Deployed sites evaluate a model from elsewhere, with the statistics and the threshold that came with it."""

import json

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import save_file

import fl as library
from fl import cli
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.task_projects import write
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = ("north", "south", "west")

SCRIPT = """\
import sys
import numpy as np
from fedfleet_script import pooled, rounds

table = np.loadtxt(f"{sys.argv[1]}/rows.csv", delimiter=",", skiprows=1)
scale = pooled("scale", mean_and_std=table[:, :1])
X, y = (table[:, :1] - scale.mean) / scale.scale, table[:, 1].astype(int)
model = {"slopes": np.zeros(1)}
for _ in rounds(model, examples=len(X), evaluate=lambda: {"logits": X @ model["slopes"], "labels": y}):
    raise AssertionError("a registered model is not trained")
"""


def table_of(site):
    generator = np.random.default_rng(SITES.index(site))
    ages = generator.normal(65, 10, 400).round(1)
    return pd.DataFrame({"age": ages, "ill": (ages + generator.normal(0, 10, 400) > 65).astype(int)})


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("registered"), sites=0)
    try:
        centre.start_sites({site: {} for site in SITES})
        for site in SITES:
            for earlier in (centre.folder / site / "data").glob("*.*"):
                earlier.unlink()
            table_of(site).to_csv(centre.folder / site / "data/rows.csv", index=False)
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        yield centre
    finally:
        centre.end()


def evaluate(centre, model, *options):
    assert cli.run(["run", "report", str(centre.home.runs / model.run)]) == 0
    shown = fl("run", "show", model.run, home=centre.home.path)
    assert "trained nothing" in " ".join(shown.stdout.split()), shown.stdout + shown.stderr
    done = fl("model", "evaluate", model.number, *options, "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert not found.get("warnings")
    return found["models"][0]


def test_a_script_is_evaluated_with_the_supplied_statistics(centre, tmp_path):
    run = 'task = { name = "train.py", arguments = "{data}" }\nevaluation.metrics = ["sensitivity"]'
    write(tmp_path, {"train.py": SCRIPT, "run.toml": run})
    save_file({"slopes": np.ones(1, np.float32)}, tmp_path / "weights.safetensors")
    values = {"scale": {"mean": np.array([60.0]), "std": np.array([5.0])}}
    with library.connect(home=centre.home.path) as federation:
        weights = tmp_path / "weights.safetensors"
        model = federation.register(weights, tmp_path / "run.toml", preprocessing=values, score_threshold=1.01)
    rows = pd.concat(map(table_of, SITES))
    logits = (rows["age"] - 60) / 5
    expected = (np.logaddexp(0, logits) - rows["ill"] * logits).mean()
    metrics = evaluate(centre, model)["metrics"]
    assert metrics["loss"] == pytest.approx(expected, abs=1e-3)
    assert metrics["sensitivity"] == pytest.approx((logits[rows["ill"] == 1] >= 1.01).mean())
    north = table_of("north")
    external = evaluate(centre, model, "--external", "north")["metrics"]
    assert external["sensitivity"] == pytest.approx((north["age"][north["ill"] == 1] > 65.05).mean())


def test_a_built_in_task_is_evaluated_on_the_holdout_of_its_run_file(centre, tmp_path):
    task = {"name": "tabular", "columns": ["age"], "target": "ill", "classes": [0, 1], "hidden": []}
    weights = {"0.weight": np.zeros((2, 1), np.float32), "0.bias": np.array([0, 0], np.float32)}
    save_file(weights, tmp_path / "weights.safetensors")
    tables = {"task": task | {"scale": {"age": [60, 5]}}, "holdout": {"fraction": 0.5}}
    with library.connect(home=centre.home.path) as federation:
        found = evaluate(centre, federation.register(tmp_path / "weights.safetensors", tables))
    assert found["metrics"]["loss"] == pytest.approx(np.log(2), abs=1e-3)
    assert found["rows"] == pytest.approx(600, abs=80)
