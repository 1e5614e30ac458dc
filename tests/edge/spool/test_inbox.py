"""The spool holds each message until it is settled, and forgets runs when they end or expire."""

import os
import stat
import time

import pytest

from edge.spool.inbox import APP_RETAINED_S, RUN_RETAINED_S
from fl.causes import Reason
from fl.errors import RefusedError
from fl.flower.wire import messages
from fl.link import link_pb2 as link
from tests.support.inbox import Node, run_for

APP = b"a bundle"


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def reply_to(message):
    parts = messages.split_message(messages.error_reply(message.head, 2, Reason("no")))
    return link.Envelope(head=parts.head.SerializeToString()), parts.tree.object_id


def test_a_message_is_held_until_its_reply_is_settled_and_is_not_executed_again(node):
    inbox, sent = node.inbox, [node.pack(APP, run_id=1) for _ in range(3)]
    ids = [node.put(message) for message in sent]
    assert inbox.messages() == sent
    reply, reply_id = reply_to(sent[0])
    (node.home.files / "up").mkdir()
    (upload := node.home.files / "up" / f"{reply_id}.{'a' * 64}").touch()
    inbox.answer(ids[0], reply)
    inbox.put(sent[0])
    assert (inbox.next(), inbox.replies(), inbox.held()) == (sent[1], [reply], set(ids))
    inbox.settle(ids[0])
    inbox.cancel(ids[1])
    assert (inbox.messages(), inbox.replies(), inbox.held(), upload.exists()) == ([sent[2]], [], {ids[2]}, False)


def test_a_slow_runner_does_not_remove_a_message_that_was_settled_and_received_again(node, monkeypatch):
    message_id, utime = node.put(message := node.pack(APP)), os.utime

    def settle_and_repeat(path, **times):
        """Act as the link just after the reply has appeared."""
        monkeypatch.setattr(os, "utime", utime)
        node.inbox.settle(message_id)
        node.inbox.put(message)

    monkeypatch.setattr(os, "utime", settle_and_repeat)
    node.inbox.answer(message_id, reply_to(message)[0])
    assert (node.inbox.messages(), node.inbox.replies()) == ([message], [])


@pytest.mark.parametrize("kept_bytes", [0, 32, -1])
def test_a_reply_that_a_power_failure_truncated_is_not_held(node, kept_bytes):
    message_id = node.put(message := node.pack(APP))
    node.inbox.answer(message_id, reply_to(message)[0])
    path = node.home.outbox / f"{message_id}.reply"
    path.write_bytes(path.read_bytes()[:kept_bytes])
    assert (node.inbox.held(), node.inbox.replies()) == (set(), [])


def test_the_end_of_a_run_removes_its_messages_and_its_context_for_good(node):
    inbox, (_, other) = node.inbox, [node.deliver(APP, run_id=run_id) for run_id in (1, 2)]
    for run_id in (1, 2):
        inbox.store_context(run_id, b"secret")
    assert {stat.S_IMODE(path.stat().st_mode) for path in (node.home.inbox, *node.home.inbox.rglob("*"))} == {
        0o600,
        0o700,
    }
    inbox.end_run(1)
    inbox.store_context(1, b"of a task that was still running")
    assert (inbox.held(), inbox.context(1), inbox.context(2)) == ({other}, None, b"secret")


def test_unused_runs_contexts_and_apps_expire(node):
    inbox, digest = node.inbox, run_for(APP).fab_hash
    node.pack(APP, run_id=1)
    inbox.store_context(1, b"state")
    for age_s, kept in ((APP_RETAINED_S - 60, 3), (RUN_RETAINED_S - 60, 2), (RUN_RETAINED_S + 60, 0)):
        for path in node.home.inbox.glob("*/*"):
            os.utime(path, (0, time.time() - age_s))
        inbox.sweep()
        assert sum(map(bool, (inbox.run(1), inbox.context(1), inbox.app(digest)))) == kept


def test_a_name_that_is_not_a_digest_never_becomes_a_path(node):
    with pytest.raises(RefusedError, match="is not a SHA-256 digest"):
        node.inbox.store_app("../../site.toml", b"")
    assert not node.inbox.has_app("..")
