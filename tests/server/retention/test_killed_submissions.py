"""The directory of a killed submission is not imported, and is removed after an hour. Nothing else is."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from sqlalchemy import event
from sqlalchemy.orm import Session

from fl.errors import StorageError
from fl.journal import events
from fl.journal.event_log import Journal, load_state
from server.retention import killed_submissions
from server.scheduler import recover
from server.store import Store
from tests.support import control_planes

HOUR_S = 3600
RUN_FILE = '[task]\nname = "digits"\n'
APP = Path(__file__).parents[2] / "e2e" / "apps" / "retrying"
KILLED_ACTION = """
import os, pathlib, signal, sys
from sqlalchemy import event
from sqlalchemy.orm import Session
from server.actions import Actions
from server.events.hub import EventHub
from server.home import Home
from server.registry.registrar import Registrar
from server.store.audit import Actor

home, kind, source, moment = Home(pathlib.Path(sys.argv[1])), *sys.argv[2:]
runs = Actions(Registrar(home), EventHub()).runs
if moment.endswith("_commit"):
    event.listen(Session, moment, lambda *_: any(home.runs.iterdir()) and os.kill(os.getpid(), signal.SIGKILL))
else:  # just before the file of that name is created

    def kill_before_file(name, arguments):
        path = arguments[name == "os.rename"] if name in ("os.rename", "open") else ""
        if str(path).startswith(str(home.runs)) and os.path.basename(path) == moment:
            os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(kill_before_file)
actor = Actor(who="tester", via="cli")
runs.submit_app(actor, pathlib.Path(source), {}) if kind == "app" else runs.submit(actor, source)
"""


@pytest.fixture
def actions(tmp_path):
    control_plane = control_planes.create(tmp_path)
    control_plane.actions.home.runs.mkdir(exist_ok=True)
    yield control_plane.actions
    control_plane.store.close()


def left_after(actions, age_s):
    killed_submissions.remove_directories(actions.store, actions.home, time.time() + age_s)
    return sorted(os.listdir(actions.home.runs))


@pytest.mark.parametrize("file", ["submitting", "config.json", "environment.json", "events.jsonl"])
@pytest.mark.extended
def test_the_directory_of_a_killed_submission_is_removed_after_an_hour(actions, file):
    argv = [sys.executable, "-c", KILLED_ACTION, actions.home.path, "run", RUN_FILE, file]
    done = subprocess.run(argv, timeout=120)
    assert done.returncode == -signal.SIGKILL
    assert len(left_after(actions, HOUR_S - 300)) == 1
    assert left_after(actions, HOUR_S + 1) == []


def kill_submission(actions, kind, moment):
    source = APP if kind == "app" else RUN_FILE
    done = subprocess.run([sys.executable, "-c", KILLED_ACTION, actions.home.path, kind, source, moment], timeout=120)
    assert done.returncode == -signal.SIGKILL
    (directory,) = actions.home.runs.iterdir()
    assert (directory / "events.jsonl").is_file()
    return directory


@pytest.mark.parametrize("kind", ["run", "app"])
@pytest.mark.extended
def test_a_complete_journal_whose_row_was_never_stored_does_not_become_a_run(actions, kind):
    directory = kill_submission(actions, kind, "before_commit")
    assert recover.adopt(actions.store, actions.home.runs) == []
    assert left_after(actions, HOUR_S - 300) == [directory.name]
    assert left_after(actions, HOUR_S + 1) == []


def test_a_run_that_was_stored_just_before_the_kill_stays_and_loses_its_mark(actions):
    directory = kill_submission(actions, "run", "after_commit")
    assert (directory / "submitting").exists()
    assert left_after(actions, HOUR_S + 1) == [directory.name]
    assert not (directory / "submitting").exists()


@pytest.mark.parametrize(("moment", "kept"), [("before_commit", 0), ("after_commit", 1)])
def test_a_commit_that_reports_an_error_keeps_the_journal_only_if_it_succeeded(actions, moment, kept):
    errors = [StorageError("the connection was lost")]

    def fail_once(session):
        if errors and any(actions.home.runs.iterdir()):
            raise errors.pop()

    event.listen(Session, moment, fail_once)
    try:
        with pytest.raises(StorageError, match="connection was lost"):
            actions.runs.submit(control_planes.OPERATOR, RUN_FILE)
    finally:
        event.remove(Session, moment, fail_once)
    states = [load_state(directory).status for directory in actions.home.runs.iterdir()]
    assert states == ["created"] * kept
    assert len(left_after(actions, HOUR_S + 1)) == kept


@pytest.mark.parametrize("has_stale_mark", [False, True])
def test_a_journal_from_a_lost_store_is_still_imported(actions, tmp_path, has_stale_mark):
    name = actions.runs.submit(control_planes.OPERATOR, RUN_FILE)
    directory = actions.home.runs / name
    assert not (directory / "submitting").exists()
    if has_stale_mark:
        (directory / "submitting").touch()
        with Journal(directory) as journal:
            journal.append(events.RunEnded(status="stopped", reason="fl run stop"))
    with contextlib.closing(Store(tmp_path / "empty.db")) as store:
        killed_submissions.remove_directories(store, actions.home, time.time() + 100 * HOUR_S)
        assert recover.adopt(store, actions.home.runs) == [name]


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
