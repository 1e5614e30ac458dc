"""The watchdog closes a watched connection that is silent, and no other."""

import asyncio
import contextlib
import socket

import pytest

from fl.link import keepalive
from tests.support.link.file_centre import FileCentre
from tests.support.link.fleet_centre import object_id
from tests.support.link.wires import Line
from tests.support.link.world import until, world
from tests.support.proxies import HAProxy, needs_haproxy


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(keepalive, "SILENT_S", 2.0)
    monkeypatch.setattr(keepalive, "MIN_PAUSE_S", 0.05)


def is_closed(connection):
    with contextlib.suppress(BlockingIOError):
        return connection.recv(1, socket.MSG_DONTWAIT | socket.MSG_PEEK) == b""
    return False


def test_only_silent_connections_on_watched_ports_are_closed():
    async def scenario(ends):
        def connect(server):
            client = ends.enter_context(socket.create_connection(server.getsockname()))
            return client, ends.enter_context(server.accept()[0])

        watched, other = (ends.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))
        busy, unwatched, silent = connect(watched), connect(other), connect(watched)
        task = asyncio.create_task(keepalive.close_silent_connections(local_ports=[watched.getsockname()[1]]))
        # The silent peer's kernel acknowledges what it is sent, as a hung proxy's does.
        await until(lambda: is_closed(silent[1]) or not (busy[0].send(b".") and silent[1].send(b".")))
        task.cancel()
        assert not is_closed(busy[0])
        assert not is_closed(unwatched[0])

    with contextlib.ExitStack() as ends:
        asyncio.run(scenario(ends))


def test_the_link_calls_the_gateway_during_a_slow_download(tmp_path, monkeypatch):
    class Counting(FileCentre):
        small_calls = 0

        async def Trust(self, request, context):
            self.small_calls += 1
            return await super().Trust(request, context)

    async def scenario():
        centre = Counting(tmp_path / "files")
        async with world(tmp_path, centre=centre, line=lambda port: Line(port, bytes_per_s=100_000)) as it:
            model = bytes(8 << 20)
            await centre.deliver_model(model)
            await until(lambda: centre.small_calls >= 2)
            assert not (it.home.files / object_id(model)).exists()

    monkeypatch.setattr(keepalive, "PING_AFTER_S", 0.2)
    asyncio.run(scenario())


@needs_haproxy
def test_the_link_drops_a_connection_through_a_frozen_load_balancer_and_returns(tmp_path, caplog):
    async def scenario(ends):
        fronts = []

        def gateways(port):
            fronts.append(ends.enter_context(HAProxy({"gateway.fedfleet": f"127.0.0.1:{port}"})))
            return [fronts[0].address]

        async with world(tmp_path, gateways=gateways) as it:
            fronts[0].freeze()
            await until(lambda: it.status.centre.channel.connection is None)
            assert "nothing received for" in caplog.text
            fronts[0].thaw()
            await it.connected()

    caplog.set_level("INFO", keepalive.__name__)
    with contextlib.ExitStack() as ends:
        asyncio.run(scenario(ends))
