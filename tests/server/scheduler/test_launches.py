"""The real launcher, with an import that fails, and the scheduler that reads its note."""

import os
import subprocess

import pytest

from fl.system.logs import log_records
from fl.system.processes import fork_server, supervision
from server.processes import superlink
from server.scheduler.loop import MAX_CRASHES
from tests.support.app_runs import open_play, submit, without_journal

CAUSE = "its ServerApp could not start: ModuleNotFoundError: import of fl.flower.wire.lease halted"


@pytest.fixture
def play(tmp_path):
    made = open_play(tmp_path)
    yield made
    made.centre.close()


def fail_to_launch(home):
    home.superlink.mkdir(exist_ok=True)
    (path := home.path.parent / "path").mkdir(exist_ok=True)
    (path / "sitecustomize.py").write_text("import sys\nsys.modules['fl.flower.wire.lease'] = None\n")
    env = {name: value for name, value in os.environ.items() if name != fork_server.SOCKET_ENV_VAR}
    env |= {"PYTHONPATH": str(path), log_records.SERVERAPP_LOG_ENV_VAR: str(home.superlink / "serverapp.log")}
    launcher = superlink._write_launcher(home.superlink, "flwr-serverapp")
    assert subprocess.run(supervision.script(launcher), env=env, capture_output=True, check=False).returncode == 1


def tick(play):
    play.at_s += 10
    play.tick()


@pytest.mark.parametrize(("create", "attempts"), [(submit, MAX_CRASHES), (without_journal, 1)])
def test_a_failed_import_is_logged_and_becomes_the_reason_of_a_starting_run(play, create, attempts):
    fail_to_launch(play.centre.home)  # before the submission, so it does not count
    name = create(play)
    for attempt in range(1, attempts + 1):
        tick(play)
        tick(play)
        assert (play.run(name).state, play.run(name).lives) == ("starting", attempt)
        fail_to_launch(play.centre.home)
        tick(play)
    assert play.run(name).state == "failed"
    assert CAUSE in play.run(name).reason
    assert all(run.is_finished for run in play.superlink.runs())
    assert (play.centre.home.superlink / "serverapp.log").read_text().count("Traceback") == 1 + attempts
