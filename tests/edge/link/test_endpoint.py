"""The link's endpoint for the SuperNode: forwarded, held and refused calls."""

import asyncio
import contextlib
import ssl

import httpx
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from flwr.proto import fleet_pb2, message_pb2

from edge.connection.signing import PUBLIC_KEY, SIGNATURE, TIMESTAMP
from edge.link.superlink import endpoint, stand_in
from edge.spool import standby
from edge.spool.datagrams import NotificationSocket
from edge.spool.inbox import Inbox
from tests.support.link.fleet_centre import NODE_ID, FleetCentre
from tests.support.link.world import SuperNode, until, world


def test_a_supernode_activates_its_node_and_polls_in_a_single_long_poll(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            node = SuperNode(it)
            assert await node.activate() == NODE_ID
            await node.assert_polls()
            (call,) = it.calls("pull-messages")
            assert 15 < call.hold_s < 25

    asyncio.run(scenario())


def test_a_poll_that_the_end_of_the_link_interrupts_gets_a_status_that_flower_retries(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            poll = asyncio.ensure_future(SuperNode(it).pull())
            await until(lambda: it.calls("pull-messages"))
            client = it.clients.pop()  # so that it outlasts the link
        with contextlib.closing(client), pytest.raises(httpx.HTTPStatusError) as caught:
            await poll
        assert caught.value.response.status_code == 503

    asyncio.run(scenario())


class Sending(FleetCentre):
    """Answers each poll with a message."""

    async def pull_messages(self, request):
        return fleet_pb2.PullMessagesResponse(messages_list=[message_pb2.Message.FromString(self.message().head)])


def test_a_poll_never_returns_a_message_even_if_the_centre_sends_one(tmp_path, monkeypatch):
    async def scenario():
        async with world(tmp_path, centre=Sending()) as it:
            assert await SuperNode(it).pull() == fleet_pb2.PullMessagesResponse()
            assert [call.method for call in it.centre.calls] == ["pull-messages"]
            assert not Inbox(it.home).held()

    monkeypatch.setattr(endpoint, "HOLD_S", 1.0)
    asyncio.run(scenario())


def test_in_standby_the_link_polls_and_needs_the_supernode_only_for_an_unknown_node(tmp_path, monkeypatch):
    async def scenario():
        async with world(tmp_path, centre=Sending(), standby_after_s=0.01) as it:
            marker = standby.marker(it.home, standby.SUPERNODE)
            with contextlib.closing(NotificationSocket(standby.socket_path(it.home))):
                await SuperNode(it).pull()
                await until(lambda: len(it.calls("pull-messages")) > 3)
                assert marker.exists()
                it.centre.node_forgotten.set()
                await until(lambda: not marker.exists())

    monkeypatch.setattr(endpoint, "HOLD_S", 0.7)
    monkeypatch.setattr(stand_in, "RETRY_S", 0.01)
    asyncio.run(scenario())


def test_calls_that_the_supernode_did_not_sign_are_refused(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            stranger = SuperNode(it)
            stranger.http = it.client(ec.generate_private_key(ec.SECP384R1()))
            with pytest.raises(httpx.HTTPStatusError) as caught:
                await stranger.pull()
            assert caught.value.response.status_code == 403
            async with anybody(it) as client:
                answer = await client.post(f"https://127.0.0.1:{it.port}/v1/fleet/pull-messages", content=b"")
                assert answer.status_code == 403
            assert not it.centre.calls

    asyncio.run(scenario())


OTHERS = [
    ("POST", "/v1/control/start-run"),
    ("POST", "/v1/runtime/acquire-task"),
    ("POST", "/v1/fleet/register-node"),
    ("POST", "/v1/fleet/unregister-node"),
    ("POST", "/v1/fleet/push-messages"),
    ("POST", "/v1/fleet/push-object"),
    ("POST", "/v1/fleet/pull-object"),
    ("POST", "/v1/fleet/confirm-message-received"),
    ("POST", "/v1/fleet/get-run"),
    ("POST", "/v1/fleet/get-fab"),
    ("POST", "/v1/fleet/../control/start-run"),
    ("GET", "/v1/fleet/pull-messages"),
    ("GET", "/openapi.json"),
]


def test_only_fleet_calls_of_a_node_pass(tmp_path):
    async def scenario():
        async with world(tmp_path) as it, anybody(it) as client:
            for method, path in OTHERS:
                answer = await client.request(method, f"https://127.0.0.1:{it.port}{path}")
                assert answer.status_code == 404, path
            assert not it.centre.calls

    asyncio.run(scenario())


def anybody(it):
    """Another user of the machine, who can read the public certificate."""
    return httpx.AsyncClient(verify=ssl.create_default_context(cafile=it.home.local_ca))


@pytest.mark.parametrize(
    ("body", "status"), [(b"\xff", 400), (bytes(endpoint.MAX_BODY_BYTES + 1), 413)], ids=[400, 413]
)
def test_a_malformed_body_is_refused(tmp_path, body, status):
    async def scenario():
        async with world(tmp_path) as it, anybody(it) as client:
            signed = it.status.centre.signature()
            headers = {PUBLIC_KEY: signed.public_key, TIMESTAMP: signed.timestamp, SIGNATURE: signed.signature}
            url = f"https://127.0.0.1:{it.port}/v1/fleet/pull-messages"
            assert (await client.post(url, content=body, headers=headers)).status_code == status
            assert not it.centre.calls

    asyncio.run(scenario())


def test_a_heartbeat_is_answered_without_a_connection(tmp_path):
    async def scenario():
        async with world(tmp_path) as it:
            node = SuperNode(it)
            assert (await node.beat()).success
            assert len(it.calls("send-node-heartbeat")) == 1
            await it.server.stop(0)
            await until(lambda: it.status.centre.channel.connection is None)
            assert (await node.beat()).success

    asyncio.run(scenario())
