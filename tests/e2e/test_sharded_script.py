"""A streamed fine-tuning with two sharded ranks at each of three secure sites, through a kill."""

import contextlib
import json
from pathlib import Path

import numpy as np
import pytest
import tomli_w
from safetensors.numpy import load_file

from tests.e2e.test_site_state import finish, kill
from tests.fl.tasks.script.test_sharded import SOURCE, federated_average
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.script_projects import SIZES, table_of
from tests.support.task_projects import write
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]


@pytest.fixture
def centre(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("sharded"), sites=0, confines=False)
    with contextlib.ExitStack() as stack:
        stack.callback(centre.end)
        centre.start_sites({site: {"data_parallel": 2} for site in SIZES})
        for site in SIZES:
            np.save(centre.folder / site / "data/table.npy", table_of(site))
        centre.wait(lambda: online_nodes(centre.home) == set(SIZES), "the sites")
        yield centre


def test_the_model_is_that_of_a_hand_written_federated_average(centre, tmp_path):
    arguments = ["--data", "{data}", "--site", "{site}", "--signals", str(tmp_path)]
    config = {
        "run": {"rounds": 3},
        "task": {"name": "train.py", "arguments": arguments, "torchrun": True},
        "round": {"min_online": 3, "quorum": 3},
    }
    write(tmp_path, {"train.py": SOURCE, "run.toml": tomli_w.dumps(config), "hold-1": ""})
    done = fl("run", "start", tmp_path / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    journal = Path(json.loads(done.stdout)["journal"])

    centre.wait(lambda: len(list(tmp_path.glob("reached-*-1"))) == 6, "round 2 at six ranks", timeout_s=600)
    kill(centre, centre.folder / "south")
    (tmp_path / "hold-1").unlink()
    finish(centre, journal)

    assert json.loads((journal / "config.json").read_text())["secagg"]
    model = load_file(journal / "rounds/0003/model.safetensors")
    for name, expected in federated_average([centre.folder / site / "data" for site in SIZES], 3).items():
        np.testing.assert_allclose(model[name], expected, atol=2e-5, err_msg=name)
