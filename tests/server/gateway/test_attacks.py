"""Attacks that succeed against SuperLink's own port, each refused by the gateway.

The same attacker code runs against both: ``bare`` connects to SuperLink's port with the centre's secret, and
``gateway`` connects to the gateway with the certificate of a compromised site. ``test_direct_attacks`` covers the
frames of messages and replies, which need no SuperLink.
"""

import contextlib
import socket
import ssl
import struct
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import grpc
import httpx
import pytest
from flwr.proto import control_pb2, fab_pb2, fleet_pb2, run_pb2
from flwr.server.superlink.linkstate.utils import NODE_UNAVAILABLE_ERROR_REASON

from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc
from fl.link.identity import GATEWAY_NAME
from server.flower.certificates import private_pem
from tests.support.centre import Authority, channel, ec
from tests.support.gateway.bare import BareStub, bare_player
from tests.support.gateway.direct import ScriptedLink
from tests.support.gateway.player import Refused, hello, player
from tests.support.gateway.runs import Run
from tests.support.gateway.tls import context
from tests.support.waiting import wait_until

STARTS_RUNS = True
pytestmark = [pytest.mark.federation, pytest.mark.timeout(600), pytest.mark.guarantee]

BOTH = pytest.mark.parametrize("door", ["bare", "gateway"])


@contextlib.contextmanager
def expect(door, complaint):
    """Expect the gateway to refuse with this message, and SuperLink to accept."""
    if door == "bare":
        yield
    else:
        with pytest.raises(Refused, match=complaint):
            yield


@contextlib.contextmanager
def attackers(centre, door):
    """Connect a compromised site through the given entry point, and an honest site through the gateway."""
    opened = {"bare": bare_player, "gateway": player}[door]
    bad, honest = centre.pair
    with opened(centre, bad) as attacker, player(centre, honest) as victim:
        attacker.activate()
        victim.activate()
        yield attacker, victim


@BOTH
def test_starting_a_run(running, door):
    body = control_pb2.ListNodesRequest().SerializeToString()
    if door == "bare":
        stub = BareStub(running.superlink, running.superlink_ca)
        assert stub.post("control/list-nodes", body).status == 200
        # Empty, so Flower finds nothing to start; but the request was not rejected.
        assert stub.post("control/start-run", b"").status not in (401, 403, 404)
        stub.close()
        return
    with player(running, running.pair[0]) as attacker:
        for method in ("start-run", "../control/start-run", "/v1/control/start-run"):
            with pytest.raises(Refused, match="no site may call"):
                attacker.call(method, body)
    with running.channel(running.pair[0]) as opened:
        call = opened.unary_unary("/v1/control/start-run")
        with pytest.raises(grpc.RpcError) as caught:
            call(body, timeout=20)
        assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


def test_a_client_without_a_certificate_cannot_connect(running):
    """The CA file is all that is needed at SuperLink; at the gateway TLS itself refuses."""
    site = running.sites[running.pair[0]]
    credentials = grpc.ssl_channel_credentials(site.authorities_file.read_bytes())
    options = [("grpc.ssl_target_name_override", GATEWAY_NAME)]
    with grpc.secure_channel(running.address, credentials, options) as opened:
        with pytest.raises(grpc.RpcError) as caught:
            link_pb2_grpc.LinkStub(opened).Hello(hello(), timeout=10)
        assert caught.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


@BOTH
def test_asking_for_the_task_of_a_run(running, door):
    if door == "bare":  # no client certificate is needed; with process isolation, a shared secret protects it
        stub = BareStub(running.superlink, running.superlink_ca)
        assert stub.post("runtime/acquire-task", b"").status != 404
        stub.close()
        return
    with player(running, running.pair[0]) as attacker:
        for method in ("acquire-task", "pull-task-input", "../runtime/acquire-task"):
            with pytest.raises(Refused, match="no site may call"):
                attacker.call(method, b"")


@BOTH
def test_signing_with_captured_headers(running, door):
    """A signature covers a timestamp and nothing else, so whoever sees one can use it for 300 s."""
    with attackers(running, door) as (attacker, victim):
        overheard = victim.site.signature()
        request = fleet_pb2.DeactivateNodeRequest(node_id=victim.node_id)
        with expect(door, "the signing key does not belong to site"):
            attacker.call("deactivate-node", request, signature=overheard)
        online = {node.node_id for node in running.control.nodes() if node.status == "online"}
        assert (victim.node_id in online) is (door == "gateway")


def test_a_site_can_neither_read_nor_write_messages_at_superlink(running):
    with player(running, running.pair[0]) as attacker:
        attacker.activate()
        for method in ("push-messages", "push-object", "pull-object", "confirm-message-received"):
            for call in (attacker.call, attacker.stream):
                with pytest.raises(Refused, match="no site may call"):
                    call(method, b"")


def test_a_cached_run_and_app_need_a_message_and_a_valid_signature(running):
    run = Run(running, rounds=1, nodes=2, **{"size-mib": 0.01, "timeout-s": 600.0})
    first, second = (running.sites[name] for name in running.pair)
    with contextlib.ExitStack() as stack:
        links = [stack.enter_context(ScriptedLink(running.address, site)) for site in (first, second)]
        one, two = (stack.enter_context(player(running, name)) for name in running.pair)
        one.activate(), two.activate()
        for each in links:
            while not isinstance(each.next(), link.Envelope):
                pass
        superlink = running.gateway.gateway._superlink
        app, get_run = one.fab(run.run_id), run_pb2.GetRunRequest(node=two.node, run_id=run.run_id)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(superlink, "pull", None)
            assert two.fab(run.run_id) == app
        forged = second.signature()
        forged.signature = first.signature().signature
        with pytest.raises(Refused, match="signature is invalid"):
            two.call("get-run", get_run, signature=forged)
        with pytest.raises(Refused):
            two.stream("get-fab", fab_pb2.GetFabRequest(node=two.node, hash_str="0" * 64, run_id=run.run_id))
        running.add_site("without-a-message")
        with player(running, "without-a-message") as stranger, pytest.raises(Refused, match="no message of run"):
            stranger.fab(run.run_id)
        for each in (one, two):  # fails the messages
            each.call("deactivate-node", fleet_pb2.DeactivateNodeRequest(node_id=each.node_id))
        running.control.unregister_node(stranger.node_id)
        assert list(run.rounds()[0]["failed"].values()) == [NODE_UNAVAILABLE_ERROR_REASON]


def test_a_stolen_certificate_is_worth_nothing_without_its_key(running, tmp_path):
    site = running.sites[running.pair[0]]
    (tmp_path / "other.key").write_bytes(private_pem(ec.generate_private_key(ec.SECP256R1())))
    with channel(running.address, site.authorities_file, tmp_path / "other.key", site.chain_file) as opened:
        with pytest.raises(grpc.RpcError) as caught:
            link_pb2_grpc.LinkStub(opened).Hello(hello(), timeout=10)
        assert caught.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


def test_a_certificate_of_another_ca_is_refused(running, tmp_path):
    site, other = running.sites[running.pair[0]], Authority("test authority")
    key = ec.generate_private_key(ec.SECP256R1())
    (tmp_path / "key").write_bytes(private_pem(key))
    (tmp_path / "chain").write_bytes(other.issue(key, uri=f"urn:fedfleet:site:{site.site}"))
    with channel(running.address, site.authorities_file, tmp_path / "key", tmp_path / "chain") as opened:
        with pytest.raises(grpc.RpcError) as caught:
            link_pb2_grpc.LinkStub(opened).Hello(hello(), timeout=10)
        assert caught.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


def test_a_certificate_that_is_not_in_the_registry_is_refused_with_a_reason(running, tmp_path):
    site = running.sites[running.pair[0]]
    key = ec.generate_private_key(ec.SECP256R1())
    (tmp_path / "key").write_bytes(private_pem(key))
    (tmp_path / "chain").write_bytes(running.authority.issue(key, uri=f"urn:fedfleet:site:{site.site}"))
    with channel(running.address, site.authorities_file, tmp_path / "key", tmp_path / "chain") as opened:
        with pytest.raises(grpc.RpcError) as caught:
            link_pb2_grpc.LinkStub(opened).Hello(hello(), timeout=10)
        assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
        assert "no site has this certificate" in caught.value.details()


def test_http_1_gets_no_answer(running):
    site = running.sites[running.pair[0]]
    verify = ssl.create_default_context(cafile=str(site.authorities_file))
    verify.check_hostname = False
    verify.load_cert_chain(site.chain_file, site.key_file)
    with pytest.raises(httpx.HTTPError):
        httpx.get(f"https://{running.address}/health", verify=verify, timeout=10, trust_env=False)


def test_a_body_that_is_too_large_is_refused(running):
    with player(running, running.pair[0]) as attacker:
        attacker.activate()
        with pytest.raises(Refused, match="at most 1024 are accepted"):
            attacker.call("get-run", b"\0" * 2000)
        with pytest.raises(grpc.RpcError) as caught:
            attacker.call("get-run", b"\0" * (10 * 2**20))
        assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


FLOOD = 400


@BOTH
def test_a_flood_of_calls_is_bounded_and_hurts_nobody_else(running, door):
    """SuperLink handles every concurrent call; the gateway delays or refuses those beyond the limit."""
    with attackers(running, door) as (attacker, victim):
        body = fleet_pb2.PullMessagesRequest(node=attacker.node).SerializeToString()
        call = link.FleetCall(method="pull-messages", body=body, signature=attacker.site.signature(), hold_s=20)
        if door == "bare":
            with ThreadPoolExecutor(32) as threads:
                answers = Counter(threads.map(lambda _: attacker.stub.Call(call).status, range(FLOOD)))
            assert answers == {200: FLOOD}
            return
        flood = [attacker.stub.Call.future(call, timeout=60) for _ in range(FLOOD)]
        for _ in range(20):
            assert victim.heartbeat()
        for one in flood:
            one.cancel()
        assert running.gateway.gateway.nodes.of(attacker.site, attacker.site.certificate).calls <= 40


@pytest.mark.parametrize("kind", ["pings", "streams that are reset at once"])
def test_a_flood_of_http_2_frames_hurts_nobody_else(running, kind):
    """Send hand-made frames on a connection that uses a site's valid certificate."""
    bad, honest = (running.sites[name] for name in running.pair)
    with player(running, honest.site) as victim, http_2(running.address, bad) as connection:
        victim.activate()
        ended = False
        for turn in range(100):
            frames = [ping() if kind == "pings" else reset_stream(2 * (100 * turn + i) + 1) for i in range(100)]
            try:
                connection.sendall(b"".join(frames))
            except OSError:
                ended = True
                break
        for _ in range(20):
            assert victim.heartbeat()
        if kind == "pings":
            assert ended or is_disconnected(connection), "the gateway listened to 10,000 pings"
        calls = running.gateway.gateway.nodes.of(bad, bad.certificate)
        wait_until(lambda: calls.calls == 0, 30)


@contextlib.contextmanager
def http_2(address, site):
    """Open a TLS connection and send the HTTP/2 preface."""
    host, _, port = address.rpartition(":")
    made = context(ssl.TLSVersion.TLSv1_3, site)
    with (
        socket.create_connection((host.strip("[]"), int(port)), timeout=20) as plain,
        made.wrap_socket(plain, server_hostname=GATEWAY_NAME) as connection,
    ):
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b""))
        yield connection


def frame(kind, flags, stream, payload):
    return struct.pack(">I", len(payload))[1:] + bytes([kind, flags]) + struct.pack(">I", stream) + payload


def ping():
    return frame(6, 0, 0, bytes(8))


def reset_stream(stream):
    fields = {
        ":method": "POST",
        ":scheme": "https",
        ":path": "/fedfleet.link.v1.Link/Call",
        ":authority": GATEWAY_NAME,
        "content-type": "application/grpc",
        "te": "trailers",
    }
    # HPACK without its tables: 0, then name and value, each preceded by its length.
    packed = b"".join(b"\0" + bytes([len(n)]) + n.encode() + bytes([len(v)]) + v.encode() for n, v in fields.items())
    return frame(1, 4, stream, packed) + frame(3, 0, stream, struct.pack(">I", 8))


def is_disconnected(connection):
    """Whether the gateway ends the connection."""
    connection.settimeout(20)
    try:
        while connection.recv(65536):
            pass
    except TimeoutError:
        return False
    except OSError:
        return True
    return True
