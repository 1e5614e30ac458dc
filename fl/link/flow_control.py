"""Carries the grants of ``fl.link.windows`` on ``GetFile`` and ``PutFile``, transparently to callers and servicers.

On the wire every gRPC call is a pair of streams, so the receiver of a file can send grants on its side of the call:

* The link adds the metadata key ``WINDOW_KEY`` to its file calls; on ``GetFile``, the value is the first window.
  Without the key, calls are as in link.proto.
* ``GetFile``: each further ``FileAsk`` has a new limit in ``offset``. Closing the request stream lifts the limit.
* ``PutFile``: each ``FileState`` with the status ``CONTINUE`` has a new limit in ``offset``. The result comes last.

A limit is a number of data bytes from the start of the call.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Any

from fl.link.files import MIN_PIECE_BYTES, PIECE_BYTES, UNAVAILABLE
from fl.link.framing import Piece
from fl.link.link_pb2 import FileAsk, FileState
from fl.link.windows import FIRST_DOWNLOAD_BYTES, FIRST_UPLOAD_BYTES, UNLIMITED, ReceiveWindow, SendWindow, WindowPool

WINDOW_KEY = "fl-window"
CONTINUE = 100

Handler = Callable[[Any, Any], Any]


def window_of(metadata: Any) -> int:
    """Return the window in a call's metadata; 0 if there is no valid one."""
    value = next((value for key, value in metadata or () if key == WINDOW_KEY), "")
    return int(value) if value.isdecimal() and len(value) < 20 else 0


def metadata_of(window_bytes: int) -> tuple[tuple[str, str], ...]:
    """Return the metadata that announces a window."""
    return ((WINDOW_KEY, str(window_bytes)),)


# ---- the link ----


class Download:
    """A ``GetFile`` call that grants a window as its chunks are consumed.

    Args:
        method: The method as a bidirectional stream.
        request: The file and the offset.
        timeout: The deadline of the call, in seconds.
        max_window_bytes: Returns the largest window that the caller accepts at present.
    """

    def __init__(
        self, method: Any, request: FileAsk, timeout: float | None, max_window_bytes: Callable[[], int]
    ) -> None:
        self._request = request
        self._max_window_bytes: Callable[[], int] = lambda: max(1, max_window_bytes())
        self._first_bytes = min(FIRST_DOWNLOAD_BYTES, self._max_window_bytes())
        self._limits: asyncio.Queue[int] = asyncio.Queue()
        self._call = method(self._requests(), timeout=timeout, metadata=metadata_of(self._first_bytes))
        self._call.add_done_callback(lambda _: self._limits.put_nowait(UNLIMITED))

    async def _requests(self) -> AsyncIterator[FileAsk]:
        yield self._request
        while (limit_bytes := await self._limits.get()) < UNLIMITED and not self._call.done():
            yield FileAsk(offset=limit_bytes)

    async def __aiter__(self) -> AsyncIterator[Piece]:
        window, last_chunk_at = None, 0
        async for piece in self._call:
            if window is None:
                window = ReceiveWindow(self._first_bytes)
                last_chunk_at = self._last_chunk_at(piece.state.size_bytes if piece.HasField("state") else 0)
            yield piece
            # The last grant closes the request stream, because gRPC fails a call whose write races with its end.
            if window.limit_bytes <= last_chunk_at and (
                limit_bytes := window.consume(len(piece.data), self._max_window_bytes())
            ):
                self._limits.put_nowait(limit_bytes if limit_bytes <= last_chunk_at else UNLIMITED)

    def _last_chunk_at(self, file_bytes: int) -> int:
        request = self._request
        chunk_bytes = min(max(request.piece_bytes, MIN_PIECE_BYTES), PIECE_BYTES)
        end = min(file_bytes, request.size_bytes or file_bytes)
        last_chunk = (end - request.offset - 1) // chunk_bytes
        return (last_chunk - request.stripe) // max(1, request.stripes) * chunk_bytes

    def cancel(self) -> None:
        """Cancel the call, unless it has ended."""
        self._call.cancel()


async def upload(method: Any, pieces: AsyncIterator[Any], timeout: float | None) -> FileState:
    """Make a ``PutFile`` call that takes each chunk from ``pieces`` only when the gateway's window is open.

    Args:
        method: The method as a bidirectional stream.
        pieces: The request, and then the chunks.
        timeout: The deadline of the call, in seconds.
    """
    window = SendWindow(FIRST_UPLOAD_BYTES)

    async def requests() -> AsyncIterator[Piece]:
        size_bytes = 0
        async for piece in pieces:
            if piece.HasField("ask"):
                size_bytes = piece.ask.size_bytes - piece.ask.offset
            yield piece
            window.sent_bytes += len(piece.data)
            if window.sent_bytes < size_bytes:
                await window.wait_until_open()
            if call.done():
                return

    call = method(requests(), timeout=timeout, metadata=metadata_of(FIRST_UPLOAD_BYTES))
    result = FileState(status=UNAVAILABLE, refusal="the gateway sent no result")
    try:
        async for state in call:
            if state.status == CONTINUE:
                window.grant(state.offset)
            else:
                result = state
    finally:
        call.cancel()
        window.grant(UNLIMITED)
    return result


# ---- the gateway ----


async def serve_download(handler: Handler, first_bytes: int, requests: AsyncIterator[FileAsk], context: Any) -> None:
    """Run a ``GetFile`` handler within the link's window."""
    window = SendWindow(first_bytes)

    async def read_grants() -> None:
        try:
            async for grant in requests:
                window.grant(grant.offset)
        finally:
            window.grant(UNLIMITED)

    pieces = handler(await anext(requests, FileAsk()), context)
    reader = asyncio.create_task(read_grants())
    try:
        async with contextlib.aclosing(pieces):
            async for piece in pieces:
                await window.wait_until_open()
                window.sent_bytes += len(piece.data)
                await context.write(piece)
    finally:
        reader.cancel()


class Uploads:
    """Bounds the memory of all uploads that one server receives."""

    def __init__(self) -> None:
        self._pool = WindowPool()

    async def serve(self, handler: Handler, requests: AsyncIterator[Piece], context: Any) -> None:
        """Run a ``PutFile`` handler, and grant a window as the handler consumes the chunks."""

        async def pieces(window: ReceiveWindow) -> AsyncGenerator[Piece]:
            size_bytes = 0
            async for piece in requests:
                if piece.HasField("ask"):
                    size_bytes = piece.ask.size_bytes - piece.ask.offset  # type: ignore[union-attr]
                yield piece
                limit_bytes = self._pool.consume(window, len(piece.data))
                if limit_bytes and window.consumed_bytes < size_bytes:
                    await context.write(FileState(status=CONTINUE, offset=limit_bytes))

        with self._pool.window() as window:
            result = await handler(pieces(window), context)
        await context.write(result)
