"""The SuperNode's long poll, at a real gateway without a SuperLink."""

import grpc
import pytest

from fl.flower.wire import fleet
from fl.link import link_pb2 as link
from server.gateway.superlink.calls import UNKNOWN_NODE
from tests.support.gateway.direct import WAIT_S, delivered
from tests.support.waiting import wait_until

EMPTY = link.FleetAnswer(status=200, body=fleet.NO_MESSAGES)
PROMPTLY_S = 15
"""Well below the 25 s for which a poll is held."""


def poll(site, hold_s=25.0):
    body, signature = fleet.pull_messages(site.node_id), site.site.signature()
    return site.stub.Call.future(link.FleetCall(method="pull-messages", body=body, signature=signature, hold_s=hold_s))


def held_poll(centre, site):
    started = poll(site)
    wait_until(lambda: centre.gateway.gateway.nodes.by_id(site.node_id).poll)
    return started


def test_a_poll_ends_empty_after_its_hold_time_and_never_reaches_superlink(centre, app, site, monkeypatch):
    methods = []

    async def superlink(method, *_):
        methods.append(method)
        return 503, b""

    monkeypatch.setattr(centre.gateway.gateway._superlink, "call", superlink)
    delivered(app, site)
    assert poll(site, hold_s=0.0).result(WAIT_S) == EMPTY
    assert "pull-messages" not in methods


def test_a_second_poll_replaces_the_first(centre, site):
    first = held_poll(centre, site)
    second = poll(site)
    assert first.result(PROMPTLY_S) == EMPTY
    assert not second.done()
    second.cancel()
    wait_until(lambda: centre.gateway.gateway.nodes.by_id(site.node_id).poll is None)


def test_revocation_ends_the_poll_of_that_site_and_refuses_its_later_calls(centre, site):
    honest = centre.link()
    revoked, kept = held_poll(centre, site), held_poll(centre, honest)
    centre.registry.refused[site.site.site] = "it was revoked"
    centre.gateway.changed()
    for call in (lambda: revoked, lambda: poll(site)):
        with pytest.raises(grpc.RpcError) as caught:
            call().result(PROMPTLY_S)
        assert (caught.value.code(), caught.value.details()) == (grpc.StatusCode.PERMISSION_DENIED, "it was revoked")
    assert not kept.done()
    assert poll(honest, hold_s=0.0).result(WAIT_S) == EMPTY


def test_a_poll_ends_when_its_site_gets_another_node(centre, site):
    started = held_poll(centre, site)
    site.site.node_id += 1_000_000
    site.send(inline_bytes=1)
    assert started.result(PROMPTLY_S) == EMPTY
    assert poll(site).result(PROMPTLY_S).status == UNKNOWN_NODE
