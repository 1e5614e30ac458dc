"""The layer that limits a Flower app to its sites and resends lost messages, over sites whose faults a test sets."""

import pickle

import httpx
import pytest
from flwr.app import ConfigRecord, Error, Message, RecordDict

from fl.causes import Cause, Reason
from fl.errors import ProcessError
from fl.flower.apps import delivery
from fl.flower.apps.delivery import Delivery
from fl.flower.apps.resume.replay import Replay
from fl.flower.grid import nodes
from fl.flower.wire import messages as wire
from fl.journal.app_run import AppRun
from tests.support.answering_gateway import Peers
from tests.support.recorded_apps import model

RESTARTED = Reason("the site restarted while it was training", Cause.RESTARTED)


@pytest.fixture
def flower(tmp_path):
    """Two sites that echo, or answer with the next of ``errors``."""

    def answer(sent):
        return Message(peers.errors.pop() if peers.errors else sent.content, reply_to=sent)

    with Peers(tmp_path, {7: "lyon", 9: "berlin"}, answer) as peers:
        peers.errors = []
        yield peers


def message(node, value=1):
    return Message(RecordDict({"config": ConfigRecord({"value": value})}), node, "train")


def test_an_app_neither_sees_nor_reaches_another_site(flower):
    permitted = {"lyon", "berlin"}
    grid = Delivery(flower.grid, lambda: permitted)
    assert grid.get_node_ids() == [9, 7]
    permitted.remove("berlin")
    assert grid.get_node_ids() == [7]
    assert grid.site_of(9) == "node-9"
    ids = grid.push_messages([message(9), message(7)])
    assert [bool(key) for key in ids] == [False, True]
    assert len(list(grid.wait(ids[1:], None))) == 1
    assert [sent.metadata.dst_node_id for sent in flower.received] == [7]


def test_sites_share_one_copy_of_a_model_and_the_app_can_still_pickle_and_change_it(flower, tmp_path, monkeypatch):
    arrays, pushed, push = model(), [], flower.grid.push_messages
    monkeypatch.setattr(
        flower.grid, "push_messages", lambda sent, **options: pushed.extend(sent) or push(sent, **options)
    )
    with AppRun(app="tests/app", run_config={}).create_journal(tmp_path / "run", durable=False) as journal:
        grid = Replay(Delivery(flower.grid), journal, limit_bytes=2**20)
        for value in (1, 2):
            arrays["w"].data = model(value)["w"].data
            grid.push_messages(Message(RecordDict({"arrays": arrays}), node, "train") for node in (7, 9))
            first, second = (sent.content["arrays"] for sent in pushed[-2:])
            assert first is second
            assert first["w"].numpy()[0] == pickle.loads(pickle.dumps(arrays))["w"].numpy()[0] == value


def test_a_message_for_an_offline_node_is_sent_only_once_its_site_is_known(flower, monkeypatch):
    monkeypatch.setattr(nodes, "MAX_AGE_S", 0.0)
    grid = Delivery(flower.grid, lambda: {"paris"})
    ids = grid.push_messages([message(1), message(2), message(3)])
    assert not grid.pull_messages(ids)
    flower.online |= {1: "paris", 2: "rome"}
    assert sorted(reply.has_error() for reply in grid.wait(ids[:2], None)) == [False, True]
    monkeypatch.setattr(delivery, "UNKNOWN_NODE_TIMEOUT_S", 0.0)
    codes = {reply.metadata.reply_to_message_id: reply.error.code for reply in grid.pull_messages(ids)}
    assert [codes[key] for key in ids] == [wire.UNAVAILABLE, wire.UNAVAILABLE, wire.NODE_UNAVAILABLE]
    assert grid.push_messages([message(3)]) == [""]  # every permitted site is known now
    assert [sent.metadata.dst_node_id for sent in flower.received] == [1]


@pytest.mark.parametrize("error", [Error(wire.REPLY_UNAVAILABLE, "lost"), wire.make_error(wire.CRASHED, RESTARTED)])
def test_a_lost_message_is_resent_as_it_was(flower, error):
    flower.errors, grid, sent = [error], Delivery(flower.grid), message(7)
    ids = grid.push_messages([sent])
    sent.content["config"]["value"] = 2
    (reply,) = grid.wait(ids, None)
    assert (reply.metadata.reply_to_message_id, reply.content["config"]["value"]) == (ids[0], 1)
    assert [it.metadata.created_at for it in flower.received] == [sent.metadata.created_at] * 2


@pytest.mark.parametrize(("error", "sends"), [(Error(wire.RAISED, "a bug"), 1), (Error(wire.UNAVAILABLE, "lost"), 3)])
def test_the_app_receives_other_errors_and_a_repeated_loss(flower, error, sends):
    flower.errors = [error] * 5
    (reply,) = Delivery(flower.grid).send_and_receive([message(7)])
    assert (reply.error.reason, len(flower.received)) == (error.reason, sends)


def test_a_failure_of_superlink_interrupts_the_run_even_if_the_app_catches_it(flower):
    def fail():
        raise httpx.ConnectError("refused")

    grid, flower.get_nodes = Delivery(flower.grid), fail
    with pytest.raises(ProcessError):
        grid.get_node_ids()
    with pytest.raises(ProcessError, match="ConnectError"):
        grid.check()
