"""A file that is spread over several connections arrives whole, resumes, and stays within the owner's limits."""

import asyncio
import contextlib
import hashlib
import math
import random

import grpc
import pytest

from edge.connection import striping as striping_module
from edge.connection.channel import LostError
from edge.connection.striping import STRIPES, Striping
from fl.link import link_pb2 as link
from fl.link import stripes
from tests.support.link.file_centre import FileCentre
from tests.support.link.world import until, world

MIB, MB = 1 << 20, 10**6
CONTENT = random.Random(3).randbytes(2 * STRIPES * MIB + 3 * MIB + 5)


class WatchedCentre(FileCentre):
    """Records each file call's connection, and fails one stripe part-way if asked to."""

    def __init__(self, directory):
        super().__init__(directory)
        self.peers, self.failing_stripe = set(), None

    async def GetFile(self, request, context):
        self.peers.add(context.peer())
        number = 0
        async for piece in super().GetFile(request, context):
            if (number := number + 1) == 3 and request.stripes and request.stripe == self.failing_stripe:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "a proxy has closed the connection")
            yield piece

    async def PutFile(self, request_iterator, context):
        self.peers.add(context.peer())

        async def pieces():
            yield (first := await anext(request_iterator))
            async for piece in request_iterator:
                yield piece
                if first.ask.stripes and first.ask.stripe == self.failing_stripe:
                    raise ConnectionError

        try:
            return await super().PutFile(pieces(), context)
        finally:
            if self.failing_stripe is not None and context.peer() != self.first_peer:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "a proxy has closed the connection")

    async def Hello(self, request, context):
        self.first_peer = context.peer()
        return await super().Hello(request, context)


@contextlib.asynccontextmanager
async def distant(tmp_path, policy=""):
    """A link that has found one connection too slow. Yields the world and the link's transfers."""
    async with world(tmp_path, centre=WatchedCentre(tmp_path / "files")) as it:
        if policy:
            it.home.policy.write_text(policy)
        it.status.centre.channel.connection.striping._single_bytes_per_s = 1.0
        yield it, it.status.outbox._files


async def download(it, files, content):
    message_id, digest = it.centre.post_model(content)
    files.check_capacity(digest, len(content), 0)
    files.prefetch(message_id, digest)
    await until((it.home.files / digest).exists, 120)
    assert (it.home.files / digest).read_bytes() == content


async def upload(it, files, content):
    it.centre.expect("m")
    path = it.home.files / "up" / f"reply.{hashlib.sha256(content).hexdigest()}"
    path.write_bytes(content)
    async with asyncio.timeout(120):
        is_sent = False
        while not is_sent:
            with contextlib.suppress(LostError):
                is_sent = await files.send("m", path)
    assert it.centre.came("m", content)


both_directions = pytest.mark.parametrize("transfer", [download, upload])


@both_directions
@pytest.mark.parametrize("size", [100, 3 * MIB, STRIPES * MIB, len(CONTENT)])
def test_each_byte_crosses_one_of_the_connections_once(tmp_path, transfer, size):
    async def scenario():
        async with distant(tmp_path) as (it, files):
            await transfer(it, files, CONTENT[:size])
            assert it.centre.counters.total.down_bytes + it.centre.counters.total.up_bytes == size
            assert it.centre.first_peer not in it.centre.peers
            assert len(it.centre.peers) == STRIPES or size < STRIPES * MIB
            await until(lambda: not it.centre.uploads._uploads)

    asyncio.run(scenario())


@both_directions
def test_a_transfer_resumes_on_one_connection_after_another_has_failed(tmp_path, transfer):
    async def scenario():
        async with distant(tmp_path) as (it, files):
            connection, it.centre.failing_stripe = it.status.centre.channel.connection, 5
            await transfer(it, files, CONTENT)
            assert it.centre.first_peer in it.centre.peers
            assert len(it.centre.peers) > 1
            assert it.status.centre.channel.connection is connection

    asyncio.run(scenario())


@both_directions
def test_the_owners_rate_limit_applies_to_all_connections_together(tmp_path, monkeypatch, transfer):
    async def scenario():
        policy = "[limits]\ndownload_mbit_per_s = 800\nupload_mbit_per_s = 800\n"
        async with distant(tmp_path, policy) as (it, files):
            bucket, acquired = getattr(it.status.centre.limits, "up" if transfer is upload else "down"), []
            acquire = bucket.acquire
            monkeypatch.setattr(bucket, "acquire", lambda size: acquired.append(size) or acquire(size))
            await transfer(it, files, CONTENT)
            assert (sum(acquired), len(it.centre.peers)) == (len(CONTENT), STRIPES)

    asyncio.run(scenario())


@both_directions
def test_one_connection_is_used_with_a_budget(tmp_path, transfer):
    async def scenario():
        async with distant(tmp_path, "[limits]\nmib_per_day = 100\n") as (it, files):
            await transfer(it, files, CONTENT[: 3 * MIB])
            assert it.centre.peers == {it.centre.first_peer}

    asyncio.run(scenario())


@pytest.mark.parametrize(("stripe", "stripes"), [(1, 0), (2, 2), (0, stripes.MAX_STRIPES + 1)])
def test_an_invalid_stripe_is_refused(tmp_path, stripe, stripes):
    async def scenario():
        async with distant(tmp_path) as (it, _), it.status.centre.channel.calling() as stub:
            message_id, digest = it.centre.post_model(b"model")
            ask = link.FileAsk(message_id=message_id, digest=digest, size_bytes=5, stripe=stripe, stripes=stripes)

            async def pieces():
                yield link.FilePiece(ask=ask)

            assert [piece.state.status async for piece in stub.GetFile(ask)] == [403]
            assert (await stub.PutFile(pieces())).status == 403

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("rtt_s", "line", "buffer", "allowed", "size", "is_striped"),
    [
        pytest.param(0.15, 125 * MB, 3 * MB, math.inf, 500 * MB, True, id="distant, with default buffers"),
        pytest.param(0.15, 125 * MB, 48 * MB, math.inf, 500 * MB, False, id="large buffers"),
        pytest.param(0.002, 125 * MB, 3 * MB, math.inf, 500 * MB, False, id="nearby"),
        pytest.param(0.15, 1 * MB, 3 * MB, math.inf, 500 * MB, False, id="a slow line"),
        pytest.param(0.15, 12 * MB, 3 * MB, 12 * MB, 500 * MB, False, id="the owner's limit"),
        pytest.param(0.15, 125 * MB, 3 * MB, math.inf, 30 * MB, False, id="a small file"),
    ],
)
def test_only_a_connection_that_a_buffer_limits_is_striped(monkeypatch, rtt_s, line, buffer, allowed, size, is_striped):
    """TCP doubles its window in each round trip, up to the buffer or the line's capacity."""
    monkeypatch.setattr(striping_module.Striping, "_keep", lambda self, channels: None)
    monkeypatch.setattr(striping_module.Striping, "_take", lambda self: [])
    striping, now_s = Striping(rtt_s, dial=object), 0.0
    is_limited, found = striping.watch(allowed, lambda: now_s), False
    for sent in range(MIB, size, MIB):
        now_s += MIB / min(line, buffer / rtt_s, sent / rtt_s)
        if found := is_limited(size - sent):
            break
    assert found == striping.is_useful(size, allowed) == is_striped
    assert not found or sent < 30 * MB


@pytest.mark.parametrize(("striped_bytes_per_s", "stays"), [(100 * MB, True), (13 * MB, False)])
def test_stripes_are_given_up_if_the_line_was_the_limit(striped_bytes_per_s, stays):
    striping, now_s = Striping(0.15, dial=object), 0.0
    striping._single_bytes_per_s = 12.5 * MB
    check = striping.watch_gain(lambda: now_s)
    for left_bytes in range(1000 * MB, 0, -MIB):
        now_s += MIB / striped_bytes_per_s
        assert not check(left_bytes)
    assert striping.is_useful(1000 * MB, math.inf) == stays
