"""A server error of SuperLink, or a failed write, is retried like a crash."""

import pytest

from fl.errors import InputError, StorageError
from fl.flower.wire.control import FailedError
from server.scheduler.loop import MAX_CRASHES
from tests.support.play import ADA, SERVER_ERROR, Play


@pytest.fixture
def play(tmp_path):
    return Play(tmp_path)


@pytest.mark.parametrize("error", [SERVER_ERROR, StorageError("cannot write: no space left on device")])
@pytest.mark.parametrize("was_accepted", [False, True])
def test_a_failed_submission_is_repeated_and_leaves_one_flower_run(play, error, was_accepted):
    name = play.submit()
    with play.superlink.failing("start_run", error, before=play.superlink.start_run if was_accepted else None):
        play.tick()
    assert play.run(name).state == "interrupted"
    play.tick()
    assert play.superlink.alive() == [int(play.run(name).flower_run)]
    play.app(name).end()
    play.tick()
    assert play.run(name).state == "completed"


@pytest.mark.parametrize(("error", "lives"), [(SERVER_ERROR, MAX_CRASHES), (InputError("invalid bundle"), 1)])
def test_a_lasting_error_or_a_refusal_fails_the_run_and_is_logged_once(play, caplog, error, lives):
    name = play.submit()
    with play.superlink.failing("start_run", error):
        play.tick(20)
    run = play.run(name)
    assert (run.state, run.lives) == ("failed", lives)
    assert error.message in run.reason
    assert caplog.messages.count(f"run {name} failed: {run.reason}") == 1


def test_a_failure_in_the_journal_is_logged_on_one_line(play, caplog):
    name = play.submit()
    play.tick()
    play.app(name).end("failed", "no\nquorum")
    play.tick()
    assert f"run {name} failed: no quorum" in caplog.messages


def test_a_server_error_for_one_run_does_not_delay_the_others(play):
    stopped = play.submit()
    other = play.submit()
    play.tick()
    play.actions.runs.stop(ADA, stopped)
    play.app(other).end()
    with play.superlink.failing("stop", SERVER_ERROR), pytest.raises(FailedError):
        play.tick()
    assert play.run(other).state == "completed"
    play.tick()
    assert play.run(stopped).state == "stopped"
