"""A run that writes its journal as fast as the controller stores it does not hold up other runs."""

import pytest

from fl.errors import StorageError
from server.scheduler import ingest
from tests.support.play import Play


@pytest.fixture
def running(tmp_path):
    """A centre, the name of its running run, and that run's ServerApp."""
    play = Play(tmp_path)
    name = play.submit()
    play.tick()
    app = play.app(name)
    yield play, name, app
    app.die()
    play.centre.close()


def test_a_run_starts_while_another_completes_a_round_during_each_transaction(running, monkeypatch):
    play, fast, app = running
    rounds = iter(range(2, 30))
    write = ingest.Ingest.write

    def write_slowly(self, session, records):
        write(self, session, records)
        if number := next(rounds, None):
            app.round(number)

    monkeypatch.setattr(ingest.Ingest, "write", write_slowly)
    app.round(1)
    queued = play.submit()
    play.tick()
    assert (play.run(queued).state, play.run(fast).rounds_done) == ("starting", 1)


def test_one_tick_stores_all_batches_even_after_a_failed_transaction(running, monkeypatch):
    play, name, app = running

    def fail(*_):
        raise StorageError("the disk is full")

    monkeypatch.setattr(ingest, "BATCH_LINES", 1)
    app.round(1)
    with monkeypatch.context() as patch:
        patch.setattr(ingest.Ingest, "write", fail)
        with pytest.raises(StorageError):
            play.tick()
    app.round(2)
    play.tick()
    assert play.run(name).rounds_done == 2
