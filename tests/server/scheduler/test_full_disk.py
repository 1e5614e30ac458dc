"""A run whose journal's disk is full is restarted when there is space, and fails after ``round.wait_s`` without."""

import errno

import pytest

from fl.errors import InputError, StorageError
from fl.journal import live
from fl.system.files import storage_error
from server.scheduler.loop import MAX_CRASHES
from server.views.run.runs import run_row
from server.views.run.waits import waits
from tests.support import small_disks
from tests.support.play import SERVER_ERROR, Play


@pytest.fixture
def play(tmp_path):
    """A centre whose journals are on a file system of 4 MiB."""
    play = Play(tmp_path)
    with small_disks.mounted(play.centre.home.runs, 4) as runs:
        play.ballast = runs / "ballast"
        yield play


def started(play):
    name = play.submit()
    play.tick()
    app = play.app(name)
    play.tick()
    return name, app


def condition(play, name):
    run, now_s = play.run(name), play.controller.now()
    with play.store.read() as session:
        return run_row(run, now_s, waits(session, now_s, [run]).get(run.number)).condition


def test_runs_start_and_continue_when_there_is_space(play):
    name, app = started(play)
    queued = play.submit()
    play.ballast.write_bytes(bytes(7 << 19))
    app.die()
    play.tick(20, every_s=10.0)
    assert [(play.run(run).state, play.run(run).lives) for run in (name, queued)] == [("interrupted", 1), ("queued", 0)]
    assert [condition(play, run) for run in (name, queued)] == ["waiting_for_space"] * 2
    play.ballast.unlink()
    play.tick()
    assert [condition(play, run) for run in (name, queued)] == ["starting"] * 2


@pytest.mark.parametrize("error", [SERVER_ERROR, InputError("cannot start the run: cannot store the bundle")])
def test_a_run_waits_if_the_disk_fills_during_its_submission(play, error):
    name = play.submit()
    with play.superlink.failing("start_run", error, before=lambda *_: play.ballast.write_bytes(bytes(7 << 19))):
        play.tick(20, every_s=10.0)
    assert condition(play, name) == "waiting_for_space"
    play.ballast.unlink()
    play.tick()
    assert (play.run(name).state, play.run(name).lives) == ("starting", 2)


def test_a_run_fails_when_the_disk_stays_full(play):
    name, app = started(play)
    play.ballast.write_bytes(bytes(7 << 19))
    app.die()
    play.tick(32, every_s=10.0)
    assert (play.run(name).state, play.run(name).reason) == (
        "failed",
        "cannot write for 300 s: the centre's disk is full",
    )


def test_failed_writes_on_a_disk_with_too_little_space_are_not_crashes_but_time_out(play):
    name, app = started(play)
    failures = 0
    while play.run(name).state != "failed":
        with pytest.raises(StorageError), live.marking_full(app.journal.directory):
            raise storage_error(app.journal.directory, cause := OSError(errno.ENOSPC, "No space")) from cause
        app.die()
        play.tick()
        while play.run(name).state == "interrupted":
            assert condition(play, name) == "waiting_for_space"
            play.tick()
        app, failures = play.app(name), failures + 1
    app.die()
    assert failures > MAX_CRASHES
    assert play.run(name).reason.endswith("the centre's disk is full")
