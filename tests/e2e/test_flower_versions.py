"""The centre and the sites run Flower versions that are one minor version apart, in both directions."""

import subprocess
import sys

import pytest
from packaging.version import Version

from fl.arrays import ArrayFile
from fl.flower.wire import database
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from simulations import simulate
from tests.support import flower_versions, old_release
from tests.support.real_centre import RealCentre

pytestmark = [pytest.mark.federation, pytest.mark.timeout(1000), pytest.mark.extended]

RUN = {
    "run": {"name": "apart", "rounds": 2, "seed": 11},
    "task": {"name": "digits", "network": "mlp"},
    "round": {"min_online": 2, "quorum": 1.0},
    "secagg": False,
}
START = """
import pathlib, sys
from fl.flower.wire.migration import migrate
path = pathlib.Path(sys.argv[1])
migrate(path)
"""
SEND = f"""{START}
from tests.support.superlink_state import SuperLink
superlink = SuperLink(path)
superlink.send()
superlink.given()
"""


@pytest.fixture(scope="module")
def other():
    """The Python of an environment with another Flower."""
    try:
        python = str(flower_versions.python(flower_versions.other()))
    except OSError as err:
        pytest.skip(str(err))
    asked = [python, "-c", "from importlib.metadata import version; print(version('flwr'))"]
    assert subprocess.run(asked, capture_output=True, text=True, check=True).stdout.strip() == flower_versions.other()
    return python


def model_of(folder):
    with ArrayFile(model_path(folder, RUN["run"]["rounds"])) as file:
        return file.vector_P.tobytes()


@pytest.mark.parametrize("at", ["centre", "sites"])
def test_a_run_across_two_versions_ends_with_the_model_of_its_simulation(tmp_path, other, at):
    centre = RealCentre(tmp_path, pythons=(other, sys.executable) if at == "centre" else (sys.executable, other))
    try:
        with centre.client() as client:
            name = client.start_run(config=RUN)
            # On a busy machine, Flower's task tokens expire before the ServerApp starts, and it is then restarted.
            centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run", timeout_s=900)
            assert client.run(name).row.state == "completed", client.run(name)
    finally:
        centre.end()
    (tmp_path / "data").mkdir()
    for site in ("site-1", "site-2"):
        (tmp_path / "data" / site).symlink_to(tmp_path / site / "data")
    simulate(RunConfig.from_dict(RUN), tmp_path / "simulated", sites=2, data=tmp_path / "data", exact=True)
    assert model_of(centre.home.runs / name) == model_of(tmp_path / "simulated")


def test_superlinks_database_survives_an_upgrade_and_the_documented_step_allows_going_back(tmp_path, other):
    pythons = {Version(flower_versions.installed()): sys.executable, Version(flower_versions.other()): other}
    old, new = pythons[min(pythons)], pythons[max(pythons)]
    path = tmp_path / "superlink" / "state.db"
    path.parent.mkdir()

    def run(python, code):
        subprocess.run([python, "-c", code, path], cwd=flower_versions.ROOT, check=True)

    run(old, SEND)
    run(new, START)
    assert len(database.run_configs(path)) == 1

    subprocess.run(["sh", "-ec", old_release.documented_step("flower")], cwd=tmp_path, check=True)
    run(old, SEND)
    assert len(database.run_configs(path)) == 1
