"""The gateway sends requests only to sites of its own revision."""

import contextlib

import grpc
import pytest
from sqlalchemy import select

from fl.flower.grid.gateway_client import GatewayClient
from fl.flower.wire import messages
from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc
from fl.link.report import SiteReport, from_json
from fl.protocol.handshake import REVISION
from server.store.tables import Site
from tests.support import members
from tests.support.centre import channel
from tests.support.gateway.direct import id_of
from tests.support.gateway.player import Refused, hello, player
from tests.support.gateway.tls import stub_of
from tests.support.waiting import wait_until

OUTDATED = {"revision": 0, "version": "0.5.0"}


def error_of(call, *arguments, **options):
    with pytest.raises(grpc.RpcError) as caught:
        call(*arguments, **options)
    return caught.value.code(), caught.value.details()


def test_a_current_site_learns_the_revision_and_gets_no_notice(centre, site):
    assert (site.hello.revision, site.hello.message) == (REVISION, "")
    assert site.node_id in GatewayClient(centre.socket).file_support().usable


def test_an_outdated_site_stays_connected_without_requests_until_it_is_upgraded(centre, app):
    keys = centre.add_site()
    queued = app.submit(keys)
    old = centre.link(keys, opens=False, protocol=4, **OUTDATED)
    assert old.hello.protocol >= 3  # otherwise it would not open its stream
    assert old.hello.message.startswith("this site needs an upgrade: fedfleet 0.5.0 gets no requests;")
    assert old.stub.Report(link.SiteReport(json=SiteReport().to_json())).message == old.hello.message
    assert error_of(old.open) == (grpc.StatusCode.UNIMPLEMENTED, old.hello.message)
    old.open()  # the notice is logged once for each connection
    for message in (queued, app.submit(keys)):
        outcome = app.outcome()
        assert (outcome.message_id, outcome.code) == (id_of(message), messages.NODE_UNAVAILABLE)
    old.stub.Trust(link.TrustRequest())
    old.stub.Renew(link.CertificateRequest())
    assert keys.node_id not in GatewayClient(centre.socket).file_support().usable

    old.close()
    upgraded = centre.link(keys)
    message = app.submit(keys)
    assert upgraded.next() == message


def test_a_site_with_a_higher_revision_gets_no_request(centre, app):
    newer = centre.link(revision=REVISION + 1)
    app.submit(newer)
    assert (newer.hello.message, app.outcome().code) == ("", messages.NODE_UNAVAILABLE)


@pytest.mark.parametrize("was_current", [False, True])
@pytest.mark.parametrize("version", ["0.1.0", "0.4.0", ""])
def test_a_site_that_is_too_old_is_refused_and_cannot_skip_the_handshake(centre, version, was_current):
    keys = centre.add_site()
    with channel(centre.gateway.address, keys.authorities_file, keys.key_file, keys.chain_file) as connection:
        stub = link_pb2_grpc.LinkStub(connection)
        if was_current:
            stub.Hello(hello())
        code, text = error_of(stub.Hello, hello(protocol=2, revision=0, version=version))
        assert code is grpc.StatusCode.PERMISSION_DENIED
        assert "is too old to connect; install the centre's release" in text
        assert (1, version) in centre.registry.handshakes.values()
        opening = link.SiteFrame(open=link.OpenExchange(signature=keys.signature()))
        for call in (
            lambda: stub.Call(link.FleetCall(method="pull-messages", signature=keys.signature())),
            lambda: next(stub.Exchange(iter([opening]))),
        ):
            assert error_of(call) == (grpc.StatusCode.UNAVAILABLE, "the connection has had no handshake")


def test_a_site_that_selects_the_superlink_route_is_refused_until_it_removes_the_key(tmp_path):
    registrar = members.make_centre(tmp_path / "home")
    registrar.refresh()
    joined = members.join(registrar, "berlin")

    def stored():
        with registrar.registry.store.read() as session:
            return from_json(session.scalars(select(Site.report)).one())

    with contextlib.closing(registrar), members.running_gateway(registrar) as port, stub_of(joined, port) as stub:
        stub.Hello(hello(protocol=4, **OUTDATED))
        code, text = error_of(stub.Hello, hello(protocol=2, **OUTDATED))
        assert code is grpc.StatusCode.PERMISSION_DENIED
        assert "remove the key route from site.toml (site.route in the Helm chart)" in text
        assert (stored().is_route_refused, stored().release) == (True, "0.5.0")
        assert error_of(stub.Trust, link.TrustRequest())[1] == "the connection has had no handshake"

        stub.Hello(hello(protocol=4, **OUTDATED))
        assert not stored().is_route_refused


def test_an_outdated_node_is_offline_at_superlink_also_with_a_lease_from_before_a_restart(running):
    def is_online():
        return any(node.node_id == site.node_id and node.status == "online" for node in running.control.nodes())

    with player(running, running.pair[0]) as site:
        site.activate()
        site.greeting = hello(**OUTDATED)
        running.gateway.stop()
        running.gateway.start()

        def is_back():
            with contextlib.suppress(grpc.RpcError):
                return site.heartbeat()

        wait_until(is_back)
        wait_until(lambda: not is_online(), 20)  # the lease alone would last for a minute
        assert site.activate() == site.node_id
        assert site.pull(hold_s=0.0) == []
        with pytest.raises(Refused, match="another revision"):
            site.fab(run_id=1)
        assert not is_online()

        site.greeting = hello()
        site.greeted().activate()
        assert is_online()
