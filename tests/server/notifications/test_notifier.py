"""Notifications are created once, delivered at least once, and never block the centre."""

import contextlib
import json
import threading

import pytest
from sqlalchemy import select

from fl.config import load
from fl.errors import StorageError
from server.notifications.notifier import Notifier
from server.notifications.outbox import RETRY_DELAYS_S, pending_by_recipient
from server.settings.notify import NotifyConfig
from server.store.tables import Notification
from tests.support.play import ADA, Play
from tests.support.post import SECRET, TAKEN, Webhook, hang, mail_server, secret_file, speaking

BUSY = b"HTTP/1.1 500 Oh no\r\ncontent-length: 0\r\n\r\n"


@pytest.fixture
def play(tmp_path):
    made = Play(tmp_path)
    yield made
    made.centre.close()


def to_webhook(folder, url, **changes):
    return load(NotifyConfig, {"webhook": {"url": url, "secret_file": secret_file(folder, SECRET)}, **changes})


def to_mailbox(address, **changes):
    email = {"to": ["night@example.org"], "sender": "fl@example.org", "server": address, "encryption": "none"}
    return load(NotifyConfig, {"email": email, **changes})


def notifier(play, *recipients):
    return Notifier(play.store, recipients, "fl.example.org", now=lambda: play.at_s)


def poll_and_deliver(notifier, *recipients):
    notifier.outbox.collect()
    for one in recipients:
        notifier.deliver(one)


def fail_a_run(play, reason="round 1: 0 sites online"):
    name = play.submit()
    play.tick()
    play.app(name).end("failed", reason)
    play.tick(2)
    return name


def delivered(server):
    return [json.loads(body)["data"]["summary"] for _, body in server.heard]


def test_a_recipient_is_notified_once_per_run_end_and_only_of_later_ones(play, tmp_path):
    fail_a_run(play)
    with Webhook() as server:
        one = to_webhook(tmp_path, server.url)
        it = notifier(play, one)
        poll_and_deliver(it, one)
        assert server.heard == []
        failed, done, stopped = fail_a_run(play), play.submit(), play.submit()
        play.tick()
        play.app(done).end()
        play.actions.runs.stop(ADA, stopped)
        play.tick(2)
        for _ in range(3):
            poll_and_deliver(it, one)
        poll_and_deliver(notifier(play, one), one)
    assert sorted(delivered(server)) == sorted(
        [
            f"run {failed} failed: round 1: 0 sites online",
            f"run {done} is complete",
            f"run {stopped} was stopped: stop requested by ada",
        ]
    )


def test_events_during_downtime_are_notified_after_the_restart(play, tmp_path):
    with Webhook() as server:
        one = to_webhook(tmp_path, server.url, about=["run.failed"])
        notifier(play, one)
        name = fail_a_run(play)
        poll_and_deliver(notifier(play, one), one)
        assert delivered(server) == [f"run {name} failed: round 1: 0 sites online"]


def test_a_crash_before_recording_the_response_resends_with_the_same_id(play, tmp_path, monkeypatch):
    with Webhook() as server:
        one = to_webhook(tmp_path, server.url)
        it = notifier(play, one)
        fail_a_run(play)

        def die(*_, **__):
            raise KeyboardInterrupt

        monkeypatch.setattr(it.outbox, "record_result", die)
        with pytest.raises(KeyboardInterrupt):
            poll_and_deliver(it, one)
        play.at_s += RETRY_DELAYS_S[0]
        poll_and_deliver(notifier(play, one), one)
        first, second = (headers["webhook-id"] for headers, _ in server.heard)
        assert first == second


def test_a_rejected_notification_is_retried_with_backoff_and_then_abandoned(play, tmp_path, caplog):
    with Webhook(BUSY) as server:
        one = to_webhook(tmp_path, server.url)
        it = notifier(play, one)
        fail_a_run(play)
        for number, pause_s in enumerate((*RETRY_DELAYS_S, 10 * 86_400.0), 1):
            poll_and_deliver(it, one)
            assert len(server.heard) == number
            play.at_s += pause_s - 1
            poll_and_deliver(it, one)
            assert len(server.heard) == number
            play.at_s += 1
        poll_and_deliver(it, one)
        assert len(server.heard) == len(RETRY_DELAYS_S) + 1
    assert len({headers["webhook-id"] for headers, _ in server.heard}) == 1
    assert "127.0.0.1 answered 500 Oh no; retrying in 5.0 s" in caplog.text
    assert caplog.messages[-1].endswith("giving up")
    assert pending_by_recipient(play.store) == {"webhook": (0, "127.0.0.1 answered 500 Oh no")}


def test_a_full_disk_causes_no_flood_of_notifications(play, tmp_path, monkeypatch):
    with Webhook() as server:
        one = to_webhook(tmp_path, server.url)
        it = notifier(play, one)
        fail_a_run(play)
        it.outbox.collect()

        @contextlib.contextmanager
        def refuse():
            raise StorageError("the disk is full")
            yield

        with monkeypatch.context() as full:
            full.setattr(play.store, "write", refuse)
            for _ in range(3):
                with pytest.raises(StorageError):
                    it.deliver(one)
        assert server.heard == []
        it.deliver(one)
        assert len(server.heard) == 1


def test_a_rejected_notification_does_not_block_the_others(play, tmp_path):
    with Webhook(BUSY, TAKEN) as server:
        one = to_webhook(tmp_path, server.url)
        it = notifier(play, one)
        names = [fail_a_run(play), fail_a_run(play)]
        poll_and_deliver(it, one)
        assert [summary.split()[1] for summary in delivered(server)] == names
        play.at_s += RETRY_DELAYS_S[0]
        poll_and_deliver(it, one)
        assert [summary.split()[1] for summary in delivered(server)] == [*names, names[0]]


def test_simultaneous_notifications_share_one_email(play):
    with mail_server() as (address, mails):
        one = to_mailbox(address)
        it = notifier(play, one)
        names = [fail_a_run(play) for _ in range(3)]
        poll_and_deliver(it, one)
        ((_, mail),) = mails
    assert all(f"fl run show {name}" in mail.get_content() for name in names)


def test_a_recipient_that_is_no_longer_configured_is_deleted(play, tmp_path):
    with Webhook(BUSY) as server:
        old, new = (to_webhook(tmp_path, server.url, name=name) for name in ("old", "new"))
        it = notifier(play, old)
        fail_a_run(play)
        poll_and_deliver(it, old)
        it = notifier(play, new)
        poll_and_deliver(it, new)
        assert len(server.heard) == 1
    with play.store.read() as session:
        assert session.scalars(select(Notification)).all() == []


def test_a_hanging_webhook_blocks_neither_the_scheduler_nor_email(play, tmp_path, monkeypatch):
    monkeypatch.setattr("server.notifications.notifier.POLL_INTERVAL_S", 0.02)
    came, ended = threading.Event(), threading.Event()

    def hang_and_say(connection):
        came.set()
        hang(connection)

    with speaking(hang_and_say) as hanging, mail_server() as (address, mails):
        monkeypatch.setattr("fl.notify.webhook.TIMEOUT_S", 1.0)
        it = notifier(play, to_webhook(tmp_path, f"http://{hanging}"), to_mailbox(address))
        running = threading.Thread(target=it.run, args=(ended,))
        running.start()
        fail_a_run(play)
        assert came.wait(30)
        while not mails:
            ended.wait(0.02)
        name = play.submit()
        play.tick()
        assert play.run(name).state == "starting"
        ended.set()
        running.join()
