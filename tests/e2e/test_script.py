"""A script in an old Python trains securely on a host and in task pods, through kills."""

import contextlib
import json
from pathlib import Path

import numpy as np
import pytest
import tomli_w
from safetensors.numpy import load_file

from edge.home import Home
from edge.status import work_directories
from tests.e2e.test_site_state import finish, kill, pods  # noqa: F401
from tests.simulations.test_script import final_model
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.script_projects import SIZES, federated_average, old_python, script, table_of
from tests.support.task_projects import write
from tests.support.up import fl

# ruff: noqa: F811

pytestmark = [pytest.mark.federation, pytest.mark.extended, pytest.mark.download]

HOST, *IN_PODS = SIZES


@pytest.fixture(scope="module")
def centre(tmp_path_factory, pods):
    centre = RealCentre(tmp_path_factory.mktemp("script"), sites=0, confines=False)
    common = {"work_mib": 8, "environments": {"py310": str(old_python("3.10"))}}
    with contextlib.ExitStack() as stack:
        stack.callback(centre.end)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", str(pods.kubeconfig))
        settings = {HOST: common}
        settings |= {site: common | {"pods": pods.config_for(centre.folder / site)} for site in IN_PODS}
        centre.start_sites(settings)
        for site in SIZES:
            np.save(centre.folder / site / "data/table.npy", table_of(site))
        centre.wait(lambda: online_nodes(centre.home) == set(settings), "the sites")
        yield centre


def start(centre, folder, sites=()):
    before = f"""\
import time
assert sys.version_info[:2] == (3, 10) and np.__version__ < "2"
signals = pathlib.Path({str(folder)!r})
if not (args.work / "done").exists():
    with open(signals / "preprocessed", "a") as file:
        file.write(os.environ["SITE"] + " ")
    (args.work / "done").touch()
model["low"] = train.min(0)
"""
    inside = """\
(signals / f"reached-{os.environ['SITE']}-{epoch}").touch()
    while (signals / f"hold-{epoch}").exists():
        time.sleep(0.1)"""
    task = {"name": "train.py", "arguments": "--data {data} --work {work}", "environment": "py310"}
    config = {
        "run": {"rounds": 4},
        "task": task | {"variables": {"SITE": "{site}"}},
        "round": {"sites": list(sites), "min_online": 3, "quorum": 3},
        "secagg": {},
    }
    write(folder, {"train.py": script(before=before, inside=inside), "run.toml": tomli_w.dumps(config)})
    done = fl("run", "start", folder / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    return Path(json.loads(done.stdout)["journal"])


def test_kills_change_neither_the_model_nor_the_number_of_preprocessings(centre, pods, tmp_path):
    for epoch in (1, 2):
        (tmp_path / f"hold-{epoch}").touch()
    journal = start(centre, tmp_path, SIZES)
    for epoch in (1, 2):
        centre.wait(lambda: len(list(tmp_path.glob(f"reached-*-{epoch}"))) == 3, "the trainings")  # noqa: B023
        if epoch == 1:
            for name in list(pods.pods):
                pods.delete(name)
            kill(centre, centre.folder / HOST)
        else:
            kill(centre, centre.home.path, "flwr-serverapp")
        (tmp_path / f"hold-{epoch}").unlink()
    state = finish(centre, journal)

    assert state.sessions == 2
    np.testing.assert_allclose(final_model(journal), federated_average(4), atol=1e-4)
    low = load_file(max(journal.glob("rounds/*/model.safetensors")))["low"]
    np.testing.assert_allclose(low, np.mean([table_of(site)[5:].min(0) for site in SIZES], axis=0), atol=1e-4)
    assert sorted((tmp_path / "preprocessed").read_text().split()) == sorted(2 * [*SIZES])  # the trial and the run
    homes = [Home(centre.folder / site) for site in SIZES]
    centre.wait(lambda: not any(map(work_directories.entries, homes)), "the deletion of the work directories")
