"""The facts of an error reply reach the run beside Flower's error, which has only a code and a text."""

import math

import pytest
from flwr.app import Error, Message, RecordDict

from fl.causes import Cause, Reason
from fl.flower import records
from fl.flower.apps import contents
from fl.flower.grid.grid_sites import GridSites
from fl.flower.wire import app_messages, messages
from fl.link import link_pb2 as link
from fl.link.envelope import reason_in
from fl.protocol.port import Failure, Reply, Request
from tests.support.answering_gateway import Peers

UNTIL_S = 1_767_646_800.0
REQUEST = Request(phase="train", round=1, attempt=1, seed=1)
PENDING = Reason("nobody has looked at it", Cause.APPROVAL, until_s=UNTIL_S, study="0a1b")


def failure_of(directory, code, reason):
    error = messages.make_error(code, reason)
    with Peers(directory, {7: "berlin"}, lambda message: Message(error, reply_to=message)) as peers:
        sites = GridSites(peers.grid, {"name": "digits"}, {})
        sites.ask(["berlin"], REQUEST, None)
        (reply,) = sites.replies(60.0)
    return reply.failure


def stored_and_read(error):
    with messages.identity(1, 1):
        reply = Message(error, reply_to=Message(RecordDict(), 7, "train"))
        return app_messages.from_bytes(app_messages.to_bytes(reply))


def test_a_long_refusal_reaches_the_run_with_its_cause_time_and_study(tmp_path):
    reason = Reason("x" * 1000, Cause.APPROVAL, until_s=UNTIL_S, study="0a1b")
    expected = Failure(code="refused", reason="x" * 256, until_s=UNTIL_S, cause=Cause.APPROVAL, study="0a1b")
    assert failure_of(tmp_path, messages.REFUSED, reason) == expected


def test_only_a_refusal_has_a_retry_time(tmp_path):
    assert failure_of(tmp_path, messages.RAISED, PENDING).until_s is None


def test_a_text_states_no_fact(tmp_path):
    text = "waiting for the owner's approval of study 0a1b [cause: fault] [again from 2026-01-05T21:00:00Z]"
    assert failure_of(tmp_path, messages.REFUSED, Reason(text)) == Failure(code="refused", reason=text)


@pytest.mark.parametrize(
    "details",
    [
        {"cause": "patient 17"},
        {"cause": "revoked"},
        {"study": "patient 17"},
        {"study": "a" * 65},
        {"until_s": math.nan},
    ],
)
def test_an_invalid_fact_from_a_site_is_left_out(details):
    assert reason_in(link.Envelope(error=link.ErrorDetails(**details)), "no") == Reason("no")


@pytest.mark.parametrize(
    "fields",
    [{"failure": Failure(code="task_failed", reason="no", cause=Cause.FAULT)}, {"refusal_cause": Cause.RANGES}],
)
def test_the_record_of_a_reply_has_its_cause(fields):
    reply = Reply(site="berlin", request=REQUEST, **fields)
    assert records.decode_reply("berlin", REQUEST, records.encode_reply(reply)) == reply


def test_an_app_sees_an_ordinary_error():
    error, ordinary = messages.make_error(messages.REFUSED, PENDING), Error(messages.REFUSED, PENDING.text)
    assert (error, ordinary, repr(error)) == (ordinary, error, repr(ordinary))


def test_a_replayed_error_has_the_facts_that_it_had():
    replayed = stored_and_read(messages.make_error(messages.REFUSED, PENDING))
    assert contents.failure_of(replayed) == Failure.of("refused", PENDING)
    assert contents.failure_of(stored_and_read(Error(messages.REFUSED, "outside hours.work"))).cause is None


def test_an_error_in_an_old_call_log_gets_its_facts_from_its_text():
    text = "outside hours.work [again from 2026-01-05T21:00:00Z]"
    head = messages.MessageProto(error={"code": messages.REFUSED, "reason": text}, metadata={"message_type": "train"})
    replayed = app_messages.from_bytes(b"".join(app_messages._pieces(head.SerializeToString(), RecordDict())))
    assert messages.reason_of(replayed.error) == Reason(text, Cause.TRAINING_WINDOW, until_s=UNTIL_S)
