"""The directory of a killed submission is removed after an hour, and nothing else is."""

import os
import signal
import subprocess
import sys
import time

import pytest

from server.retention import _killed_submissions
from tests.support import control_planes

HOUR_S = 3600
RUN_FILE = '[task]\nname = "digits"\n'
KILLED_SUBMISSION = """
import os, pathlib, signal, sys, tomllib
from fl.runfile import RunConfig
from server import journals

def kill_before_rename(event, arguments):
    if event == "os.rename" and os.path.basename(arguments[1]) == sys.argv[3]:
        os.kill(os.getpid(), signal.SIGKILL)

config = RunConfig.from_dict(tomllib.loads(sys.argv[2]))
sys.addaudithook(kill_before_rename)
journals.create(pathlib.Path(sys.argv[1]), config)
"""


@pytest.fixture
def actions(tmp_path):
    control_plane = control_planes.create(tmp_path)
    control_plane.actions.home.runs.mkdir(exist_ok=True)
    yield control_plane.actions
    control_plane.store.close()


def left_after(actions, age_s):
    _killed_submissions.remove_directories(actions.store, actions.home, time.time() + age_s)
    return sorted(os.listdir(actions.home.runs))


@pytest.mark.parametrize("file", ["config.json", "environment.json", "events.jsonl"])
def test_the_directory_of_a_killed_submission_is_removed_after_an_hour(actions, file):
    done = subprocess.run([sys.executable, "-c", KILLED_SUBMISSION, actions.home.runs, RUN_FILE, file], timeout=120)
    assert done.returncode == -signal.SIGKILL
    assert len(left_after(actions, HOUR_S - 300)) == 1
    assert left_after(actions, HOUR_S + 1) == []


def test_damaged_journals_and_other_directories_stay(actions, tmp_path):
    runs = actions.home.runs
    known = actions.runs.submit(control_planes.OPERATOR, RUN_FILE)
    for name in ("events.jsonl", "lock"):
        (runs / known / name).unlink(missing_ok=True)
    for file in ("20260101-120000-copied/events.jsonl", "20260101-120000-damaged/rounds/0001/model.safetensors"):
        (runs / file).parent.mkdir(parents=True)
        (runs / file).touch()
    (runs / "lost+found").mkdir()
    (tmp_path / "elsewhere").mkdir()
    (runs / "20260101-120000-link").symlink_to(tmp_path / "elsewhere")
    before = sorted(os.listdir(runs))
    assert len(before) == 5
    assert left_after(actions, 100 * HOUR_S) == before
