"""Spreads one file transfer over several calls, each on its own TCP connection.

A connection carries at most one kernel buffer per round trip, which is 19 MB/s at 150 ms with Linux's defaults. With
``n`` *stripes*, call ``k`` carries the chunks ``k``, ``k + n``, … of the rest of the file, within its own flow-control
window. The receiver reads the calls in turn, so it hashes, writes and resumes a file exactly as with one call.

"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import itertools
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

from fl.errors import RefusedError
from fl.link.framing import Piece
from fl.link.link_pb2 import FileAsk, FilePiece, FileState

MAX_STRIPES = 8


def check(ask: FileAsk) -> None:
    """Refuse a request with an invalid stripe."""
    if ask.stripes > MAX_STRIPES or ask.stripe >= max(1, ask.stripes):
        raise RefusedError(f"stripe {ask.stripe} of {ask.stripes} is invalid; the limit is {MAX_STRIPES}")


def _requests(ask: FileAsk, count: int) -> list[FileAsk]:
    requests = [FileAsk(stripes=count, stripe=stripe) for stripe in range(count)]
    for request in requests:
        request.MergeFrom(ask)
    return requests


# ---- the link ----


class Download:
    """The ``GetFile`` calls of all stripes, as one call that starts with the state of each.

    Args:
        stubs: One stub for each connection.
        ask: The file and the offset.
        timeout: The deadline of each call, in seconds.
    """

    def __init__(self, stubs: Sequence[Any], ask: FileAsk, timeout: float | None) -> None:
        requests = _requests(ask, len(stubs))
        self._calls = [stub.GetFile(request, timeout=timeout) for stub, request in zip(stubs, requests, strict=True)]

    async def __aiter__(self) -> AsyncIterator[Piece]:
        for pieces in itertools.cycle([aiter(call) for call in self._calls]):
            if (piece := await anext(pieces, None)) is None:
                return
            yield piece

    def cancel(self) -> None:
        """Cancel the calls that have not ended."""
        for call in self._calls:
            call.cancel()


async def upload(stubs: Sequence[Any], pieces: AsyncIterator[Any], timeout: float | None) -> FileState:
    """Make a ``PutFile`` call on each stub. ``pieces`` has the request and then the chunks; stripe 0 has the result."""
    ask = FileAsk(transfer=secrets.randbits(64))
    ask.MergeFrom((await anext(pieces)).ask)
    queues = [asyncio.Queue[Piece | None](1) for _ in stubs]

    async def distribute() -> None:
        turns = itertools.cycle(queues)
        async for piece in pieces:
            await next(turns).put(piece)
        for queue in itertools.islice(turns, len(queues)):
            await queue.put(None)

    async def stripe(request: FileAsk) -> AsyncIterator[Piece]:
        yield FilePiece(ask=request)
        while (piece := await queues[request.stripe].get()) is not None:
            yield piece

    requests = _requests(ask, len(stubs))
    calls = [asyncio.ensure_future(stubs[it.stripe].PutFile(stripe(it), timeout=timeout)) for it in requests]
    tasks = {*calls, asyncio.create_task(distribute())}
    try:
        while not calls[0].done():
            done, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                if (error := None if task.cancelled() else task.exception()) and not calls[0].done():
                    raise error
        result: FileState = calls[0].result()
        return result
    finally:
        for task in tasks:
            task.cancel()
        for queue in queues:  # gRPC does not cancel its task that waits for the next chunk
            with contextlib.suppress(asyncio.QueueFull):
                queue.put_nowait(None)
        await asyncio.gather(*tasks, return_exceptions=True)


# ---- the gateway ----


class _Upload:
    """The calls of one striped upload."""

    def __init__(self) -> None:
        self.queues = collections.defaultdict[int, asyncio.Queue[bytes | None]](asyncio.Queue)
        self.stripes: set[int] = set()
        self.ended = asyncio.Event()

    async def feed(self, stripe: int, chunks: AsyncIterator[bytes]) -> None:
        """Pass on a stripe's chunks, one at a time."""
        queue = self.queues[stripe]
        try:
            async for chunk in chunks:
                if chunk:
                    queue.put_nowait(chunk)
                    await queue.join()
        finally:
            queue.put_nowait(None)

    async def merged(self, count: int) -> AsyncGenerator[bytes]:
        """Yield the file's chunks in order, until a stripe whose turn it is has ended."""
        for stripe in itertools.cycle(range(count)):
            if (chunk := await self.queues[stripe].get()) is None:
                return
            self.queues[stripe].task_done()
            yield chunk


class Uploads:
    """Joins the stripes of all sites' uploads."""

    def __init__(self) -> None:
        self._uploads: dict[tuple[str, int], _Upload] = {}

    async def receive(
        self,
        site: str,
        ask: FileAsk,
        chunks: AsyncIterator[bytes],
        store: Callable[[AsyncIterator[bytes]], Awaitable[FileState]],
    ) -> FileState:
        """Serve one call of an upload. The call of stripe 0 passes the chunks of all calls to ``store``.

        Raises:
            RefusedError: If the stripe is invalid or repeated.
        """
        check(ask)
        if ask.stripes <= 1:
            return await store(chunks)
        upload = self._uploads.setdefault((site, ask.transfer), _Upload())
        if ask.stripe in upload.stripes:
            raise RefusedError(f"stripe {ask.stripe} of this upload already has a call")
        upload.stripes.add(ask.stripe)
        feeding = asyncio.create_task(upload.feed(ask.stripe, chunks))
        try:
            if ask.stripe == 0:
                return await store(upload.merged(ask.stripes))
            await upload.ended.wait()
            return FileState(status=200)
        finally:
            upload.ended.set()  # also if this call has failed, so that the others do not wait for it
            upload.queues[ask.stripe].put_nowait(None)
            upload.stripes.remove(ask.stripe)
            if not upload.stripes:
                del self._uploads[site, ask.transfer]
            feeding.cancel()
            await asyncio.gather(feeding, return_exceptions=True)
