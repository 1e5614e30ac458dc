"""The order in which a site serves the runs that share it."""

from types import SimpleNamespace

import pytest

from server.gateway.routing.turns import MAX_DELAY_S, MAX_HOLD_S, Turns


def message(run_id, message_type="train", stage=""):
    return SimpleNamespace(run_id=run_id, message_type=message_type, stage=stage)


def serve(turns, queue, now_s, seconds=1.0):
    chosen = turns.choose(queue, now_s)
    queue.remove(chosen)
    turns.start(chosen, now_s)
    turns.finish(chosen, now_s + seconds)
    return chosen


def test_runs_alternate_however_many_messages_one_has_queued():
    turns = Turns()
    queue = [message(run_id) for run_id in (1, 1, 1, 2, 2, 3)]
    assert [serve(turns, queue, now_s).run_id for now_s in range(6)] == [1, 2, 3, 1, 2, 1]


@pytest.mark.parametrize("other", [message(2, "evaluate"), message(2, "query.counts"), message(2, stage="unmask")])
def test_a_message_that_does_not_train_goes_first_but_not_before_its_own_run(other):
    assert Turns().choose([message(1), other], 0.0) is other
    assert Turns().choose([message(2), other], 0.0) is not other


def test_endless_queries_do_not_starve_training():
    turns = Turns()
    served = [serve(turns, [message(1), message(2, "query")], now_s).run_id for now_s in range(200)]
    assert served.index(1) == MAX_DELAY_S


@pytest.mark.parametrize(("training_s", "hold_s"), [(3600.0, MAX_HOLD_S), (10.0, 1.0)])
def test_a_site_waits_briefly_for_the_next_stage(training_s, hold_s):
    turns = Turns()
    serve(turns, [message(1)], 0.0, training_s)
    serve(turns, [message(2, stage="share")], 4999.0)
    assert turns.choose([message(1)], 5000.0) is None
    assert turns.held_until_s == 5000.0 + hold_s
    assert turns.choose([message(1), message(2, stage="mask")], 5000.5).run_id == 2
    assert turns.choose([message(1)], 5000.0 + hold_s).run_id == 1
