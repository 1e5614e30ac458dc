"""Messages and replies through a real gateway, between scripted ServerApps and links."""

import asyncio
import json
import socket
import threading
import time

import grpc
import pytest

from fl.flower.wire import fleet, messages
from fl.link import link_pb2 as link
from fl.system.machine.portable import socket_name
from server.gateway import leases
from server.gateway.routing import router
from tests.support.gateway.direct import WAIT_S, DirectCentre, delivered, digest_of, id_of, reply_to, settled
from tests.support.waiting import wait_until

RETRY, RECEIVED, CANCELLED = link.Settlement.RETRY, link.Settlement.RECEIVED, link.Settlement.CANCELLED
MODEL, UPDATE, OBJECTS = b"a model" * 100, b"an update" * 100, b"some objects" * 100


def test_a_node_gets_one_message_at_a_time_and_keeps_each_reply_until_the_serverapp_has_it(app, site):
    first, second = app.submit(site), app.submit(site)
    app.send(messages=[first])
    assert site.next() == first
    site.send(reply_to(first))
    assert site.next() == second
    assert app.outcome() == reply_to(first)
    app.send(received=[id_of(first)])
    assert site.next() == settled(first, RECEIVED)


def test_the_marks_in_a_frame_are_kept_before_its_reply_is_passed_on(centre, app, site):
    site.send(reply_to(delivered(app, site)), ledger_marks={"replies": "3:ab", "Not valid": "1"})
    app.outcome()
    assert centre.registry.marks[site.site.number] == {"replies": "3:ab"}


def test_small_files_travel_inside_the_envelopes_and_a_model_only_once(centre, app):
    site = centre.link(inline_bytes=len(MODEL))
    message = app.submit(site, model=MODEL, object_file=app.publish(OBJECTS))
    assert dict(site.next().files) == {digest_of(MODEL): MODEL}
    assert site.download(message, digest_of(OBJECTS)) == (200, OBJECTS)
    site.send(reply_to(message, update=UPDATE, files={digest_of(UPDATE): UPDATE}))
    assert app.outcome() == reply_to(message, update=UPDATE)
    assert (app.directory / f"{id_of(message)}.{digest_of(UPDATE)}").read_bytes() == UPDATE
    assert not delivered(app, site, model=MODEL).files


def test_a_download_stops_at_the_requested_offset(app, site):
    message = delivered(app, site, model=MODEL)
    assert site.download(message, digest_of(MODEL), offset=10, size_bytes=50) == (200, MODEL[10:50])


def test_a_reply_has_up_to_two_uploads_and_an_interrupted_one_reports_its_offset(app, site):
    message = delivered(app, site)
    assert site.upload(message, b"abandoned").is_whole
    assert not site.upload(message, b"interrupted", 5).is_whole
    again = site.upload(message, b"interrupted")
    assert (again.status, again.offset) == (503, 5)
    assert site.upload(message, UPDATE).is_whole
    assert site.upload(message, OBJECTS).is_whole
    assert sorted(path.read_bytes() for path in app.directory.iterdir()) == [UPDATE, OBJECTS]
    reply = reply_to(message, update=UPDATE, object_file={"digest": digest_of(OBJECTS), "size_bytes": len(OBJECTS)})
    site.send(reply)
    assert app.outcome() == reply
    for path in app.directory.iterdir():
        path.unlink()
    assert site.upload(message, UPDATE).is_whole  # a link that reconnects repeats this
    assert not list(app.directory.iterdir())


def test_an_error_reply_may_name_the_model_of_its_message(app, site):
    reply = reply_to(delivered(app, site, model=MODEL), update=MODEL)
    site.send(reply)
    assert app.outcome() == reply


def test_a_prefetch_file_outlives_its_message_for_the_node_that_was_sent_it(centre, app, site):
    message = delivered(app, site, prefetch=app.publish(MODEL))
    site.send(reply_to(message))
    app.outcome()
    app.send(received=[id_of(message)])
    assert site.next() == settled(message, RECEIVED)
    assert site.download(message, digest_of(MODEL)) == (200, MODEL)
    other = centre.link()
    assert other.download(delivered(app, other), digest_of(MODEL)) == (403, b"")


def test_a_cancelled_message_is_withdrawn_with_its_uploads_and_a_late_reply_is_dropped(app, site):
    message = delivered(app, site)
    site.upload(message, UPDATE, 10)
    app.send(cancelled=[id_of(message)])
    assert site.next() == settled(message, CANCELLED)
    assert not list(app.directory.iterdir())
    site.send(reply_to(message))
    assert site.next() == settled(message, CANCELLED)


def test_an_expired_message_is_never_delivered(app, site):
    app.submit(site, ttl=-1.0)
    delivered(app, site)


def test_a_new_stream_gets_the_messages_that_the_site_does_not_hold_and_cancels_unwanted_ones(app, site):
    message = delivered(app, site)
    site.open(held=[id_of(message), "0" * 64])
    assert site.next() == link.Settlement(message_id="0" * 64, outcome=CANCELLED, is_interrupted=True)
    for _ in range(router.MAX_DELIVERIES - 1):
        site.open()
        assert site.next() == message
    site.open()
    failure = app.outcome()
    assert (failure.code, failure.reason) == (messages.CRASHED, "the site lost this message 3 times")


def test_a_serverapp_that_reconnects_gets_the_replies_that_it_still_lacks(centre, app, site):
    acknowledged, lacking = delivered(app, site), app.submit(site)
    site.send(reply_to(acknowledged))
    assert site.next() == lacking
    site.send(reply_to(lacking))
    app.outcome(), app.outcome()
    again = centre.serverapp(app.run_id)
    again.send(messages=[lacking], is_synced=True)
    assert again.outcome() == reply_to(lacking)
    assert site.next() == settled(acknowledged, RECEIVED)


def test_a_run_ends_when_its_serverapp_stays_away_and_cannot_continue_without_its_state(centre, app, site, monkeypatch):
    monkeypatch.setattr(router, "RECONNECT_S", 0.0)
    message = delivered(app, site, prefetch=app.publish(MODEL))
    app.close()
    assert [site.next(), site.next()] == [settled(message, CANCELLED, is_interrupted=True), app.run_id]
    assert site.download(message, digest_of(MODEL)) == (403, b"")
    late = centre.serverapp(app.run_id)
    late.submit(site)
    assert "the sites have deleted its state" in late.outcome().reason


def test_a_stalled_serverapp_pauses_only_its_own_run(centre, app, site, monkeypatch):
    monkeypatch.setattr(router, "MAX_OUTCOME_BYTES", 1000)
    first, second = delivered(app, site), app.submit(site)
    site.send(reply_to(first, bytes(2000)))
    app.outcome()
    site.send(reply_to(delivered(centre.serverapp(), site)))
    app.send(received=[id_of(first)])
    assert [site.next(), site.next()] == [settled(first, RECEIVED), second]


def test_messages_beyond_the_memory_limit_of_a_run_fail(app, site, monkeypatch):
    monkeypatch.setattr(router, "MAX_MESSAGE_BYTES", router.OVERHEAD_BYTES + 1000)
    delivered(app, site)
    message = app.submit(site)
    failure = app.outcome()
    assert (failure.message_id, failure.code) == (id_of(message), messages.UNAVAILABLE)


def test_a_message_waits_for_the_hello_of_its_node(centre, app):
    new = centre.add_site()
    message = app.submit(new)
    assert centre.link(new).next() == message
    assert app.frame().nodes_changed
    with socket.socket(socket.AF_UNIX) as query, socket_name(centre.socket) as name:
        query.connect(name)
        query.sendall(b'{"files": true}\n')
        with query.makefile() as lines:
            files = json.loads(lines.readline())["files"]
    assert new.node_id in files.pop("usable")
    assert files == {"directory": str(app.directory.parent.resolve()), "most_bytes": 2**20}


def test_quarantine_fails_and_withdraws_the_messages_of_a_site_but_keeps_its_stream(centre, app, site):
    message = delivered(app, site)
    site.site.state = "quarantined"
    centre.gateway.changed()
    assert app.outcome().code == messages.NODE_UNAVAILABLE
    assert site.next() == settled(message, CANCELLED)
    app.submit(site)
    assert app.outcome().code == messages.NODE_UNAVAILABLE
    site.site.state = "active"
    centre.gateway.changed()
    wait_until(lambda: not centre.gateway.gateway.nodes.by_id(site.node_id).is_quarantined)
    delivered(app, site)


@pytest.mark.parametrize("noticed_by", ["notification", "reply", "message"])
def test_revocation_ends_an_open_stream(centre, app, site, noticed_by):
    message = delivered(app, site) if noticed_by != "message" else None
    centre.registry.refused[site.site.site] = "revoked"
    if noticed_by == "notification":
        centre.gateway.changed()
    elif noticed_by == "reply":
        site.send(reply_to(message))
    else:
        app.submit(site)
    assert site.next() == grpc.StatusCode.PERMISSION_DENIED
    centre.gateway.changed()
    assert app.outcome().code == messages.NODE_UNAVAILABLE


def test_a_site_that_is_revoked_while_it_uploads_is_stopped_there(centre, app, site):
    content = bytes(100_000)
    ask = link.FileAsk(message_id=id_of(delivered(app, site)), digest=digest_of(content), size_bytes=len(content))

    def pieces():
        yield link.FilePiece(ask=ask, data=content[:1000])
        wait_until(lambda: [path.stat().st_size for path in app.directory.glob("*.part")] == [1000])
        centre.registry.refused[site.site.site] = "revoked in the middle"
        centre.gateway.changed()
        assert site.next() == grpc.StatusCode.PERMISSION_DENIED
        yield link.FilePiece(data=content[1000:])

    with pytest.raises(grpc.RpcError) as caught:
        site.stub.PutFile(pieces(), timeout=WAIT_S)
    assert (caught.value.code(), caught.value.details()) == (grpc.StatusCode.PERMISSION_DENIED, "revoked in the middle")


def test_a_stream_ends_when_its_site_gets_another_node(centre, site):
    site.site.node_id += 1_000_000
    site.send(inline_bytes=1)
    assert site.next() == grpc.StatusCode.OK


def test_frames_and_files_are_counted_for_their_run_and_in_the_readiness_statistics(tmp_path):
    with DirectCentre(tmp_path) as centre:
        site, app, running = centre.link(), centre.serverapp(), centre.gateway
        message = delivered(app, site, model=MODEL)
        site.download(message, digest_of(MODEL))
        site.upload(message, UPDATE)
        site.send(reply_to(message, update=UPDATE))
        app.outcome()
        status = asyncio.run_coroutine_threadsafe(running.gateway.status(), running._loop).result()
    assert [status[f"direct_{name}"] for name in ("sites", "runs", "messages", "replies")] == [1, 1, 1, 1]
    up, down = link.SiteFrame(reply=reply_to(message, update=UPDATE)), link.CentreFrame(message=message)
    expected = up.ByteSize() + len(UPDATE), down.ByteSize() + len(MODEL), 0
    assert centre.registry.counts[site.site.site, app.run_id] == expected


def test_messages_fail_when_their_site_is_lost_but_not_while_its_stream_is_open(tmp_path):
    with DirectCentre(tmp_path, lost_after_s=1.0) as centre:
        busy, lost, app = centre.link(), centre.link(), centre.serverapp()
        kept, failing = delivered(app, busy), [delivered(app, lost), app.submit(centre.add_site())]
        lost.close()
        failures = [app.outcome(), app.outcome()]
        assert {(it.message_id, it.code) for it in failures} == {
            (id_of(it), messages.NODE_UNAVAILABLE) for it in failing
        }
        busy.send(reply_to(kept))
        assert app.outcome() == reply_to(kept)


def test_a_lost_site_is_offline_before_its_message_fails_so_that_the_next_attempt_waits(tmp_path, monkeypatch):
    monkeypatch.setattr(router, "TICK_S", 0.05)
    monkeypatch.setattr(leases, "TICK_S", 3.0)
    with DirectCentre(tmp_path, lost_after_s=1.0) as centre:
        lost, app = centre.link(), centre.serverapp()
        delivered(app, lost)
        node = centre.gateway.gateway.nodes.by_id(lost.node_id)
        node.signed_at = time.monotonic()  # as after a heartbeat at SuperLink
        node.online_until = node.renew_at = node.signed_at + 600
        lost.close()
        assert app.outcome().code == messages.NODE_UNAVAILABLE
        assert node.online_until < time.monotonic()


@pytest.mark.parametrize("first", ["site", "serverapp"])
def test_a_message_is_executed_once_across_a_restart_of_the_gateway(tmp_path, first):
    with DirectCentre(tmp_path) as centre:
        site, app = centre.link(), centre.serverapp()
        message, unwanted = delivered(app, site), app.submit(site)
        centre.restart()
        assert site.next() == grpc.StatusCode.UNAVAILABLE
        if first == "site":
            site = centre.link(site.site, held=[id_of(message)])
            assert site.upload(message, UPDATE).status == 503
            site.send(reply_to(message))
            assert site.next() == settled(message, RETRY)
        app = centre.serverapp(app.run_id)
        app.send(messages=[message], is_synced=True)
        wait_until(lambda: centre.gateway.gateway._calls.router.statistics()["direct_messages"])
        if first == "serverapp":
            site = centre.link(site.site, held=[id_of(message)])
        assert site.upload(message, UPDATE).is_whole
        site.send(reply_to(message, update=UPDATE))
        assert app.outcome() == reply_to(message, update=UPDATE)
        site.send(reply_to(unwanted))
        assert site.next() == settled(unwanted, CANCELLED)


def test_held_messages_that_no_serverapp_claims_are_cancelled_after_the_recovery_period(tmp_path):
    with DirectCentre(tmp_path) as centre:
        site = centre.link(held=["0" * 64])
        delivered(centre.serverapp(), site)
        centre.gateway.gateway.nodes._recovery_ends_at = 0.0
        assert site.next() == link.Settlement(message_id="0" * 64, outcome=CANCELLED, is_interrupted=True)


def test_an_activation_outlives_its_call_and_the_retry_collects_the_result(centre, app, site, monkeypatch):
    gateway, methods, may_answer = centre.gateway.gateway, [], threading.Event()

    async def slow_superlink(method, *_):
        methods.append(method)
        await asyncio.to_thread(may_answer.wait, 120)
        return 200, fleet.activated(site.node_id)

    monkeypatch.setattr(gateway._superlink, "call", slow_superlink)
    body, node = fleet.activate(site.site.node_public_key, 30), gateway.nodes.by_id(site.node_id)
    call = link.FleetCall(method="activate-node", body=body, signature=site.site.signature())
    abandoned = site.stub.Call.future(call)
    wait_until(lambda: methods)
    abandoned.cancel()
    wait_until(lambda: not node.calls)
    may_answer.set()
    assert app.frame().nodes_changed
    assert site.stub.Call(call).body == fleet.activated(site.node_id)
    assert methods == ["activate-node"]
    site.stub.Call(
        link.FleetCall(method="deactivate-node", body=fleet.deactivate(site.node_id), signature=call.signature)
    )
    app.submit(site)
    assert app.outcome().code == messages.NODE_UNAVAILABLE


def test_a_deactivation_outlives_its_call_and_precedes_the_next_activation(centre, site, monkeypatch):
    gateway = centre.gateway.gateway
    may_deactivate = threading.Event()
    answered = []

    async def slow_superlink(method, *_):
        if method == "deactivate-node":
            await asyncio.to_thread(may_deactivate.wait, 120)
        answered.append(method)
        return 200, fleet.activated(site.node_id)

    def start_call(method, body):
        return site.stub.Call.future(link.FleetCall(method=method, body=body, signature=site.site.signature()))

    monkeypatch.setattr(gateway._superlink, "call", slow_superlink)
    node = gateway.nodes.by_id(site.node_id)
    abandoned = start_call("deactivate-node", fleet.deactivate(site.node_id))
    wait_until(lambda: node.is_deactivated)
    abandoned.cancel()
    wait_until(lambda: not node.calls)

    activation = start_call("activate-node", fleet.activate(site.site.node_public_key, 30))
    wait_until(lambda: not node.is_deactivated)
    may_deactivate.set()
    assert activation.result().status == 200
    assert answered == ["deactivate-node", "activate-node"]
