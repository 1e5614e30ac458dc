"""A script that builds a scaler from its site's rows, with and without masks, and in a replay."""

import numpy as np
import pytest
from safetensors.numpy import load_file

import fl
from fl.journal.event_log import load_state
from fl.runfile import RunConfig
from simulations.parity import prove
from tests.support import script_projects
from tests.support.script_projects import SIZES, script, table_of
from tests.support.task_projects import write

SCALER = """
model["low"], model["high"] = train.min(0), train.max(0)
model["seeded"] = np.random.randn(2, 3)
"""
RUN = """
version = 2
run = { rounds = 1 }
task = { name = "train.py", arguments = "--data {data}" }
population = { data = "sites" }
"""


@pytest.mark.parametrize("secagg", [False, {}], ids=["plain", "secure"])
def test_a_scaler_starts_as_the_mean_of_the_sites_and_seeded_weights_unchanged(tmp_path, secagg):
    script_projects.write_sites(tmp_path)
    write(tmp_path, {"train.py": script(before=SCALER), "run.toml": RUN})
    result = fl.simulate(tmp_path / "run.toml", tmp_path / "journal", overrides={"secagg": secagg})
    for number in (0, 1):
        model = load_file(tmp_path / f"journal/rounds/000{number}/model.safetensors")
        for name, extreme in (("low", np.min), ("high", np.max)):
            own = [extreme(table_of(site)[5:], axis=0) for site in SIZES]
            np.testing.assert_allclose(model[name], np.mean(own, axis=0), rtol=1e-6)
    first = load_file(tmp_path / "journal/rounds/0000/model.safetensors")
    np.testing.assert_array_equal(first["seeded"], np.random.RandomState(0).randn(2, 3).astype(np.float32))
    assert not result.warnings


def test_a_replay_averages_over_the_same_sample_of_sites(tmp_path):
    tables = {
        "run": {"rounds": 1},
        "task": {"name": "tests.fl.workflows.test_initial_model:Prototypes"},
        "round": {"cohort": 0.6},
        "secagg": False,
    }
    for site in (f"site-{number}" for number in range(1, 7)):
        (tmp_path / "sites" / site).mkdir(parents=True)
        (tmp_path / "sites" / site / "name.txt").write_text(site)
    fl.simulate(RunConfig.from_dict(tables), tmp_path / "run", data=tmp_path / "sites")
    assert 3 < len(load_state(tmp_path / "run").initialised.sites) < 6
    prove(tmp_path / "run", tmp_path / "again", data=tmp_path / "sites").check()
