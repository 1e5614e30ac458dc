"""The gateway in front of a real SuperLink, with a scripted site."""

import contextlib
import os
import signal
import sqlite3
import threading
import time

import grpc
import numpy as np
import pytest
from flwr.app import ArrayRecord, RecordDict
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects

from fl.flower.wire import fleet
from fl.link import link_pb2 as link
from server.flower.certificates import private_pem
from tests.support.centre import ec
from tests.support.gateway.bare import bare_player
from tests.support.gateway.player import Refused, hello, make_reply, player
from tests.support.waiting import wait_until

NODES = 1
pytestmark = [pytest.mark.federation, pytest.mark.timeout(600)]


def status_of(centre, name):
    return {node.name: node.status for node in centre.control.nodes()}[name]


def test_a_run_through_the_gateway_receives_each_reply(running, run):
    name = running.pair[0]
    with player(running, name) as site:
        site.activate()
        for number in range(2):
            mail = site.wait_for_mail()
            if number == 0:
                assert site.fab(run.run_id).content
            message = site.receive(mail)
            site.confirm(mail)
            site.answer(mail, message)
        rounds = run.rounds(2)
    assert [(it["answered"], it["failed"]) for it in rounds] == [([site.node_id], {})] * 2
    wait_until(lambda: running.registry.counts.get((name, run.run_id), (0, 0, 0))[0] > 12 * 2**20, 20)
    up, down, _ = running.registry.counts[name, run.run_id]
    assert 12 * 2**20 < down < 13 * 2**20
    assert 12 * 2**20 < up < 13 * 2**20


def test_an_unconfirmed_message_is_redelivered_and_a_confirmed_one_is_not(running, run):
    with player(running, running.pair[0]) as site:
        site.activate()
        lost = site.wait_for_mail()
        again = site.wait_for_mail()
        assert again[0].metadata.message_id == lost[0].metadata.message_id
        message = site.receive(again)
        site.confirm(again)
        assert site.pull(hold_s=1.0) is None
        site.answer(again, message)
        assert run.rounds()[0]["missing"] == 0


@pytest.mark.parametrize("has_announced", [False, True])
def test_a_restarted_site_is_accepted_again_and_reports_its_lost_message(running, run, has_announced):
    """SuperLink alone refuses the node for a minute, and the message it had is never answered."""
    with player(running, running.pair[0]) as site:
        site.activate()
        mail = site.wait_for_mail()
        message = site.receive(mail)
        site.confirm(mail)
        if has_announced:  # SuperLink then accepts no other reply
            site.announce(make_reply(message))
        site.activate()  # as after a power cut: the node never deactivated
        (came,) = run.rounds()
    assert list(came["failed"].values()) == ["the site was restarted while it was processing this message"]


def test_a_restarted_site_whose_link_holds_the_reply_can_still_send_it(running, run):
    with player(running, running.pair[0]) as site:
        site.activate()
        mail = site.wait_for_mail()
        message = site.receive(mail)
        site.confirm(mail)
        site.activate(headers={"fedfleet-holds": mail[0].metadata.message_id})
        site.answer(mail, message)
        (came,) = run.rounds()
    assert came["failed"] == {}


def test_a_restarted_gateway_restores_its_deliveries(running, run):
    with player(running, running.pair[0]) as site:
        site.activate()
        mail = site.wait_for_mail()
        ids = fleet.object_ids(mail[1])
        assert site.object(run.run_id, ids[0])
        running.gateway.stop()
        running.gateway.start()
        wait_until(lambda: is_back(site))
        message = site.receive(mail)
        site.confirm(mail)
        reply = make_reply(message)
        session, wanted = site.announce(reply)
        running.gateway.stop()
        running.gateway.start()
        wait_until(lambda: is_back(site))
        site.upload(reply, session, wanted)
        (came,) = run.rounds()
        assert (came["missing"], came["failed"]) == (0, {})


def test_a_message_lost_in_a_gateway_crash_is_requeued_by_the_next_gateway(running, run):
    """SuperLink delivers a message only once, here to a client that crashes before recording it."""
    name = running.pair[0]
    with player(running, name) as site, bare_player(running, name) as asker:
        site.activate()
        lost = asker.wait_for_mail()
        assert site.pull(hold_s=1.0) is None
        running.gateway.stop()
        running.gateway.start()
        wait_until(lambda: is_back(site))
        mail = site.wait_for_mail()
        assert mail[0].metadata.message_id == lost[0].metadata.message_id
        message = site.receive(mail)
        site.confirm(mail)
        site.answer(mail, message)
        (came,) = run.rounds()
    assert (came["missing"], came["failed"]) == (0, {})


def take_and_train(site, seed):
    """Receive and confirm a message, and build a reply that shares no object with it."""
    mail = site.wait_for_mail()
    message = site.receive(mail)
    site.confirm(mail)
    own = np.random.default_rng(seed).standard_normal(1000)
    return mail, make_reply(message, RecordDict({"arrays": ArrayRecord([own])}))


def test_an_upload_continues_after_the_serverapp_has_pulled_the_reply_header(running, run):
    """SuperLink has then forgotten the message and would request no objects, so the round would hang."""
    with player(running, running.pair[0]) as site:
        site.activate()
        mail, reply = take_and_train(site, seed=1)
        session, wanted = site.announce(reply)
        assert len(wanted) == 5
        wait_until(lambda: mail[0].metadata.message_id not in messages(running))
        first = {object_id for object_id in wanted if object_id != reply.metadata.message_id}.pop()
        site.upload(reply, session, {first})
        again, missing = site.announce(reply)
        assert (again, set(missing)) == (session, set(wanted) - {first})
        site.upload(reply, again, missing)
        (came,) = run.rounds()
    assert (came["missing"], came["failed"]) == (0, {})


def test_an_upload_starts_when_the_announcement_response_was_lost_and_the_header_was_pulled(running, run):
    """The session ID is then lost, and SuperLink requests no objects."""
    with player(running, running.pair[0]) as site, bare_player(running, running.pair[0]) as unheard:
        site.activate()
        mail, reply = take_and_train(site, seed=3)
        _, wanted = unheard.announce(reply)
        assert len(wanted) == 5
        wait_until(lambda: mail[0].metadata.message_id not in messages(running))
        session, missing = site.announce(reply)
        assert session
        assert set(missing) == set(wanted)
        site.upload(reply, session, missing)
        (came,) = run.rounds()
    assert (came["missing"], came["failed"]) == (0, {})


def test_an_upload_whose_session_expired_is_reported_to_the_run_at_once(running, run):
    """Flower discards a partial reply after three minutes; the run gets an error, and the site is free again."""
    with player(running, running.pair[0]) as site:
        site.activate()
        mail, reply = take_and_train(site, seed=2)
        session, wanted = site.announce(reply)
        wait_until(lambda: mail[0].metadata.message_id not in messages(running))
        with contextlib.closing(sqlite3.connect(running.home / "superlink" / "state.db", timeout=10)) as db:
            changed = db.execute(
                "UPDATE object_push_sessions SET expires_at = '2000-01-01 00:00:00.000000' WHERE session_id = ?",
                (session,),
            )
            assert changed.rowcount == 1
            db.commit()
        first = get_all_nested_objects(reply)[wanted[0]].deflate()
        assert not site.push(run.run_id, session, wanted[0], first)
        _, missing = site.announce(reply)
        assert missing == []
        (came,) = run.rounds()
        assert came["missing"] == 0
        assert [reason.split(".")[0] for reason in came["failed"].values()] == ["Reply message objects are unavailable"]
        site.answer(site.wait_for_mail())
        (came,) = run.rounds()
    assert (came["missing"], came["failed"]) == (0, {})


def messages(running):
    """Ids of the messages that SuperLink knows."""
    with contextlib.closing(sqlite3.connect(running.home / "superlink" / "state.db")) as db:
        return {row[0] for row in db.execute("SELECT message_id FROM message_ins")}


def is_back(site):
    try:
        return site.heartbeat()
    except grpc.RpcError:
        return False


@pytest.mark.extended
def test_a_run_continues_after_superlink_is_killed(running, run):
    with player(running, running.pair[0]) as site:
        site.activate()
        mail = site.wait_for_mail()
        message = site.receive(mail)
        site.confirm(mail)
        os.kill(running.group.children["superlink"].process.pid, signal.SIGKILL)
        assert site.heartbeat()  # the gateway answers for it
        lives = running.group.children["superlink"].lives

        def is_up():
            running.group.poll()
            return running.group.children["superlink"].lives > lives

        wait_until(is_up)
        reply = make_reply(message)
        session, wanted = patiently(lambda: site.announce(reply))
        patiently(lambda: site.upload(reply, session, wanted))
        mail = site.wait_for_mail()
        site.answer(mail)
        rounds = run.rounds(2)
    assert [it["missing"] for it in rounds] == [0, 0]


def patiently(do, within_s=60):
    """Retry on status 503, as a SuperNode does."""
    deadline = time.monotonic() + within_s
    while True:
        try:
            return do()
        except Refused as err:
            if err.args[0] != 503 or time.monotonic() > deadline:
                raise
            time.sleep(0.3)


def test_revocation_ends_a_long_poll_and_refuses_later_calls(running):
    name, other = running.pair
    with player(running, name) as site, player(running, other) as honest:
        site.activate()
        honest.activate()
        ended = []

        def wait():
            with pytest.raises(grpc.RpcError) as caught:
                site.pull(hold_s=25)
            ended.append(caught.value)

        waiting = threading.Thread(target=wait)
        waiting.start()
        wait_until(lambda: running.gateway.gateway._calls.polls.waiting > 0)
        running.registry.refused[name] = f"{name} was revoked"
        running.gateway.changed()
        waiting.join(10)
        assert ended[0].code() is grpc.StatusCode.PERMISSION_DENIED
        assert ended[0].details() == f"{name} was revoked"
        with pytest.raises(grpc.RpcError) as caught:
            site.heartbeat()
        assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
        assert honest.heartbeat()


def test_a_slow_upload_is_spooled_first(running, run, monkeypatch):
    """Otherwise its signature would expire, and it would occupy a connection to SuperLink meanwhile."""
    from server.gateway.superlink import uploads

    monkeypatch.setattr(uploads, "READ_AHEAD_BYTES", 1000)
    monkeypatch.setattr(uploads, "SPOOL_THRESHOLD_S", 0.0)
    with player(running, running.pair[0]) as site:
        site.activate()
        mail = site.wait_for_mail()
        site.answer(mail)
        (came,) = run.rounds()
    assert (came["missing"], came["failed"]) == (0, {})


def test_a_site_that_is_revoked_while_it_uploads_is_stopped_there(running, run):
    """The last test that uses the run, which then waits three minutes for the rest of the reply."""
    name = running.pair[0]
    with player(running, name) as site:
        site.activate()
        mail = site.wait_for_mail()
        reply = make_reply(site.receive(mail))
        session, wanted = site.announce(reply)
        head = link.PushHead(
            run_id=run.run_id,
            session_id=session,
            object_id=wanted[0],
            size_bytes=10**6,
            signature=site.site.signature(),
        )

        def pieces():
            yield link.PushPiece(head=head, data=b"x" * 1000)
            running.registry.refused[name] = "revoked in the middle"
            running.gateway.changed()
            time.sleep(0.5)
            for _ in range(999):
                yield link.PushPiece(data=b"x" * 1000)

        with pytest.raises(grpc.RpcError) as caught:
            site.stub.Push(pieces(), timeout=60)
    assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
    assert caught.value.details() == "revoked in the middle"


def test_a_quarantined_site_stays_connected_and_gets_no_work(running):
    name = running.pair[0]
    with player(running, name) as site:
        site.activate()
        wait_until(lambda: status_of(running, name) == "online")
        running.sites[name].state = "quarantined"
        running.gateway.changed()
        assert site.heartbeat()
        wait_until(lambda: status_of(running, name) == "offline")
        assert site.pull(hold_s=1.0) is None
        assert site.stub.Hello(hello()).state == "quarantined"
        assert site.activate() == site.node_id
        with pytest.raises(Refused, match="is quarantined"):
            site.fab(run_id=1)
        running.sites[name].state = "active"
        running.gateway.changed()
        site.heartbeat()
        wait_until(lambda: status_of(running, name) == "online")


def test_a_silent_site_goes_offline_after_the_timeout_and_online_when_it_calls(running):
    name = running.pair[0]
    with player(running, name) as site:
        site.activate()
        wait_until(lambda: status_of(running, name) == "online")
    wait_until(lambda: status_of(running, name) == "offline", 30)  # lost_after_s is 5 here
    with player(running, name) as site:
        site.heartbeat()  # the SuperNode never noticed
        wait_until(lambda: status_of(running, name) == "online", 30)


def test_a_supernode_with_a_stale_node_id_is_made_to_restart(running):
    with player(running, running.pair[0]) as site:
        site.activate()
        site.node.node_id += 1
        for ask in (site.heartbeat, site.pull):
            with pytest.raises(Refused) as caught:
                ask()
            assert caught.value.args[0] == 401
        site.node.node_id = site.activate()
        assert site.heartbeat()


def test_an_hour_of_clock_skew_is_reported(running):
    import datetime

    with player(running, running.pair[0]) as site:
        reply = site.stub.Hello(hello(clock_s=time.time() + 3600))
        assert "clock is 3600 s ahead of" in reply.message
        assert reply.clock_s <= site.stub.Report(link.SiteReport(json="{}")).clock_s <= time.time()
        late = datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=1)
        with pytest.raises(Refused, match=r"created 36.. s ago by the centre's clock; check both clocks"):
            site.activate(signature=site.site.signature(at=late))


def test_a_new_certificate_of_the_gateway_is_used_without_a_restart(running):
    home, name = running.home, running.pair[0]
    with player(running, name) as site:
        assert site.stub.Hello(hello()).site == name
    before = presented(running, name)
    key = ec.generate_private_key(ec.SECP256R1())
    (home / "gateway" / "server.key").write_bytes(private_pem(key))
    (home / "gateway" / "server.crt").write_bytes(running.authority.issue(key))
    wait_until(lambda: presented(running, name) != before, 20)
    with player(running, name) as site:
        assert site.stub.Hello(hello()).site == name


def presented(running, name):
    import socket
    import ssl

    from fl.link.identity import GATEWAY_NAME
    from tests.support.gateway.tls import context

    host, _, port = running.address.rpartition(":")
    plain = socket.create_connection((host, int(port)), timeout=10)
    with (
        plain,
        context(ssl.TLSVersion.TLSv1_3, running.sites[name]).wrap_socket(plain, server_hostname=GATEWAY_NAME) as spoken,
    ):
        return spoken.getpeercert(binary_form=True)
