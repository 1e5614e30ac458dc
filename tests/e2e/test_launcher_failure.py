"""A ServerApp whose imports fail ends its run with the cause, and the run completes after the repair."""

import json
import os

import pytest

from fl.flower.wire import database
from tests.support.up import Up, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

RUN_FILE = 'secagg = false\n[run]\nrounds = 1\n[task]\nname = "digits"\nnetwork = "mlp"\n[round]\nmin_online = 2\n'
MODULE = "fl.flower.output_capture"
"""Only ServerApps import it."""
BROKEN_INSTALLATION = f"""
import os, sys

class Finder:
    def find_spec(self, name, *_):
        if name == "{MODULE}" and os.path.exists(os.path.join(os.path.dirname(__file__), "broken")):
            from fl.flower.wire.lease import no_longer_there

sys.meta_path.insert(0, Finder())
"""


@pytest.mark.timeout(600)
def test_a_run_fails_with_the_cause_if_its_serverapp_cannot_be_imported(tmp_path):
    (tmp_path / "run.toml").write_text(RUN_FILE)
    (path := tmp_path / "path").mkdir()
    (path / "sitecustomize.py").write_text(BROKEN_INSTALLATION)
    (path / "broken").touch()
    search_path = os.pathsep.join(filter(None, [str(path), os.environ.get("PYTHONPATH")]))
    federation = Up(tmp_path / "home", "--num-sites", "2", "--task", "digits", PYTHONPATH=search_path)
    try:
        done = fl("run", "start", tmp_path / "run.toml", home=federation.home)
        assert done.returncode != 0
        assert "its ServerApp could not start: ImportError: cannot import name 'no_longer_there'" in done.stderr
        superlink = federation.home / "server" / "superlink"
        log = (superlink / "serverapp.log").read_text()
        assert "Traceback" in log
        assert "serverapp_process.py" in log
        assert not database.tasks(superlink / "state.db")[1]  # so that SuperLink launches no further ServerApp

        (path / "broken").unlink()
        (run,) = (federation.home / "runs").iterdir()
        done = fl("run", "resume", run.name, "--follow", home=federation.home)
        assert done.returncode == 0, done.stderr
        assert json.loads(fl("run", "show", run.name, "--json", home=federation.home).stdout)["status"] == "completed"
    finally:
        federation.end()
