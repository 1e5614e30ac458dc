"""A refusal's retry time survives being encoded in a Flower error, which has only a code and a text."""

import pytest
from flwr.app import Error, Message

from fl.flower.grid import GridSites
from fl.flower.wire import messages
from fl.protocol.port import Failure, Request
from tests.support.answering_gateway import Peers

UNTIL_S = 1_767_646_800.0
WORDS = "refused by the policy of site berlin: outside hours.work"


def failure_of(directory, code, reason):
    with Peers(directory, {7: "berlin"}, lambda message: Message(Error(code, reason), reply_to=message)) as peers:
        sites = GridSites(peers.grid, {"name": "digits"}, {})
        sites.ask(["berlin"], Request(phase="train", round=1, attempt=1, seed=1), None)
        (reply,) = sites.replies(60.0)
    return reply.failure


@pytest.mark.parametrize(
    ("code", "reason", "failure"),
    [
        (
            messages.REFUSED,
            messages.with_retry_time(WORDS, UNTIL_S),
            Failure(code="refused", reason=WORDS, until_s=UNTIL_S),
        ),
        # No retry time, an invalid date, and a task whose exception looks like a retry time.
        (messages.REFUSED, messages.with_retry_time(WORDS, None), Failure(code="refused", reason=WORDS)),
        (messages.REFUSED, "at [again from 2026-02-31T00:00:00Z]", None),
        (messages.RAISED, messages.with_retry_time(WORDS, UNTIL_S), None),
    ],
)
def test_only_a_temporary_refusal_has_a_retry_time(tmp_path, code, reason, failure):
    found = failure_of(tmp_path, code, reason)
    assert found == (failure or Failure(code=found.code, reason=reason))


def test_truncating_a_long_reason_keeps_the_retry_time(tmp_path):
    found = failure_of(tmp_path, messages.REFUSED, messages.with_retry_time("x" * 1000, UNTIL_S))
    assert found == Failure(code="refused", reason="x" * 256, until_s=UNTIL_S)


def test_the_retry_time_is_readable_text():
    assert messages.with_retry_time(WORDS, UNTIL_S) == f"{WORDS} [again from 2026-01-05T21:00:00Z]"
