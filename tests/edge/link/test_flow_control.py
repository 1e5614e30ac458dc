"""A sender stays within the receiver's window, and links and gateways without windows still transfer files."""

import asyncio
import contextlib
import hashlib

import grpc
import pytest

from edge.connection import dial
from edge.connection.certificate import credentials
from edge.connection.channel import Channel
from edge.connection.limits import Limits
from fl.link import flow_control, link_pb2_grpc, windows
from fl.link import link_pb2 as link
from fl.policy.reloading import PolicyFile
from tests.support.link.file_centre import FileCentre
from tests.support.link.world import until, world

MIB = 1 << 20
CONTENT = bytes(range(251)) * 25_000
DIGEST = hashlib.sha256(CONTENT).hexdigest()


@contextlib.asynccontextmanager
async def connected(it):
    channel = Channel(it.home, it.home.site(), on_message=lambda _: None)
    running = asyncio.create_task(channel.run())
    try:
        async with channel.calling(30) as stub:
            yield channel, stub
    finally:
        running.cancel()
        await asyncio.wait([running])


@contextlib.asynccontextmanager
async def generated_stub(it):
    address = f"127.0.0.1:{it.centre_port}"
    async with grpc.aio.secure_channel(address, credentials(it.home), dial.options(it.home.site())) as channel:
        yield None, link_pb2_grpc.LinkStub(channel)


def request_for(message_id):
    return link.FileAsk(message_id=message_id, digest=DIGEST, size_bytes=len(CONTENT), piece_bytes=MIB)


async def pieces(message_id, sent=None):
    yield link.FilePiece(ask=request_for(message_id))
    for offset in range(0, len(CONTENT), MIB):
        if sent is not None:
            sent.append(offset)
        yield link.FilePiece(data=CONTENT[offset : offset + MIB])


@pytest.mark.parametrize("has_grants", [True, False])
def test_files_arrive_with_and_without_grants(tmp_path, has_grants):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        message_id, _ = centre.post_model(CONTENT)
        connect = connected if has_grants else generated_stub
        async with world(tmp_path, centre=centre, start=False) as it, connect(it) as (_, stub):
            call = stub.GetFile(request_for(message_id))
            assert isinstance(call, flow_control.Download) == has_grants
            assert b"".join([piece.data async for piece in call]) == CONTENT
            assert (await stub.PutFile(pieces(message_id))).is_whole
            assert centre.came(message_id, CONTENT)

    asyncio.run(scenario())


def test_the_gateway_stays_within_half_a_second_of_the_owners_rate_limit(tmp_path):
    async def scenario():
        centre = FileCentre(tmp_path / "files")
        message_id, _ = centre.post_model(CONTENT)
        async with world(tmp_path, centre=centre, start=False) as it, connected(it) as (channel, stub):
            it.home.policy.write_text("[limits]\ndownload_mbit_per_s = 8\n")
            limits = Limits(PolicyFile(it.home.policy), it.home.usage)
            channel.max_download_window_bytes = limits.download_window_bytes
            request, received_bytes = request_for(message_id), 0
            request.piece_bytes = limits.down.piece_bytes(MIB)
            async for piece in stub.GetFile(request):
                await stub.Trust(link.TrustRequest())  # gives the gateway time to run ahead
                # The gateway counts a chunk when it reads it, before it waits for the window.
                assert centre.counters.total.down_bytes <= received_bytes + 500_000 + request.piece_bytes
                received_bytes += len(piece.data)
            assert received_bytes == len(CONTENT)

    asyncio.run(scenario())


def test_an_upload_waits_while_the_gateway_does_not_read(tmp_path):
    class StalledCentre(FileCentre):
        async def PutFile(self, request_iterator, context):
            await self.resumed.wait()
            return await super().PutFile(request_iterator, context)

    async def scenario():
        centre, sent = StalledCentre(tmp_path / "files"), []
        centre.resumed = asyncio.Event()
        centre.expect("m")
        async with world(tmp_path, centre=centre, start=False) as it, connected(it) as (_, stub):
            upload = asyncio.ensure_future(stub.PutFile(pieces("m", sent)))
            await until(lambda: sent)
            for _ in range(10):
                await stub.Trust(link.TrustRequest())
            assert len(sent) * MIB == windows.FIRST_UPLOAD_BYTES
            centre.resumed.set()
            assert (await upload).is_whole

    asyncio.run(scenario())
