"""Decides when a file transfer needs several connections (``fl.link.stripes``), and opens them.

A transfer starts on the link's own connection. If its rate stops growing at about one kernel buffer per round trip,
the rest is striped, and so are later large transfers. No setting of the kernel is read, because the smallest buffer
may be the gateway's or a proxy's. Slow and nearby sites therefore keep one connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc

from fl.link import stripes
from fl.link.chunks import stub_of
from fl.link.link_pb2 import FileAsk, FileState

log = logging.getLogger(__name__)

STRIPES = 8
"""Enough for 1 Gbit/s at 150 ms with Linux's default buffers."""
MIN_RTT_S = 0.04
"""Below this round-trip time, the default buffers are enough for ``ENOUGH_BYTES_PER_S``."""
ENOUGH_BYTES_PER_S = 80e6
MIN_BUFFER_BYTES, MAX_BUFFER_BYTES = 1 << 20, 8 << 20
"""The bytes per round trip at which a kernel buffer may be the limit."""
MAX_GROWTH = 1.5
"""Over two round trips. In TCP's slow start, the rate grows fourfold."""
MIN_ROUND_TRIPS = 10
"""A transfer that one connection finishes sooner is not worth the handshakes and the slow start."""
MIN_GAIN = 1.25
RETRY_AFTER_S, NO_GAIN_PAUSE_S = 600.0, 6 * 3600.0
KEEP_OPEN_S = 120.0
"""How long unused connections stay open, so that the next transfer needs no handshake and no slow start."""


class StripesFailedError(Exception):
    """One of the additional connections has failed; the transfer can resume without them."""


class Striping:
    """What is known about the path of one of the link's connections.

    Args:
        rtt_s: An estimate of the round-trip time.
        dial: Opens another channel on the same path; without it, no transfer is striped.
    """

    def __init__(self, rtt_s: float = 0.0, dial: Callable[[], grpc.aio.Channel] | None = None) -> None:
        self.rtt_s, self._dial = rtt_s, dial
        self._single_bytes_per_s = 0.0
        """The rate of one connection, once it has been found to be limited by a buffer."""
        self._retry_at = 0.0
        self._spare: list[grpc.aio.Channel] = []
        self._closing: asyncio.Task[None] | None = None

    def is_useful(self, left_bytes: int, max_bytes_per_s: float) -> bool:
        """Return whether to stripe the rest of a file, at a site whose owner allows this rate."""
        return bool(self._single_bytes_per_s) and self._gains(self._single_bytes_per_s, left_bytes, max_bytes_per_s)

    def _gains(self, bytes_per_s: float, left_bytes: int, max_bytes_per_s: float) -> bool:
        is_possible = self._dial is not None and time.monotonic() >= self._retry_at
        is_long = left_bytes >= MIN_ROUND_TRIPS * self.rtt_s * bytes_per_s
        return is_possible and is_long and bytes_per_s <= min(max_bytes_per_s / MAX_GROWTH, ENOUGH_BYTES_PER_S)

    def watch(self, max_bytes_per_s: float, now: Callable[[], float] = time.monotonic) -> Callable[[int], bool]:
        """Return a function that takes a transfer's remaining bytes after each chunk, and says when to stripe them."""
        began_at, began_bytes, before = math.inf, 0, 0.0

        def is_limited(left_bytes: int) -> bool:
            nonlocal began_at, began_bytes, before
            if self._single_bytes_per_s:  # the size was unknown at the start, or another transfer has found the limit
                return self.is_useful(left_bytes, max_bytes_per_s)
            if self.rtt_s < MIN_RTT_S or 0 <= now() - began_at < 2 * self.rtt_s:
                return False
            bytes_per_s = max(0.0, (began_bytes - left_bytes) / (now() - began_at)) if began_bytes else 0.0
            is_steady = bytes_per_s <= MAX_GROWTH * before
            began_at, began_bytes, before = now(), left_bytes, bytes_per_s
            is_a_buffer = MIN_BUFFER_BYTES <= bytes_per_s * self.rtt_s <= MAX_BUFFER_BYTES
            if not (is_a_buffer and self._gains(bytes_per_s, left_bytes, max_bytes_per_s)):
                return False
            if not is_steady:
                self._keep(self._take())  # the handshakes overlap with the next measurement
                return False
            log.info("one connection carries %.0f MB/s; large files now use %d", bytes_per_s / 1e6, STRIPES)
            self._single_bytes_per_s = bytes_per_s
            return True

        return is_limited

    def watch_gain(self, now: Callable[[], float] = time.monotonic) -> Callable[[int], bool]:
        """Like ``watch``, for a striped transfer. If the line itself was the limit, later ones use one connection."""
        span_s = MIN_ROUND_TRIPS * self.rtt_s
        marks: list[tuple[float, int]] = []

        def check(left_bytes: int) -> bool:
            if len(marks) < 4 and (not marks or now() - marks[-1][0] > span_s):
                marks.append((now(), left_bytes))
                if len(marks) == 4:  # the first two spans include the slow start
                    bytes_per_s = (marks[2][1] - left_bytes) / (now() - marks[2][0])
                    if bytes_per_s < MIN_GAIN * self._single_bytes_per_s:
                        self._single_bytes_per_s, self._retry_at = 0.0, time.monotonic() + NO_GAIN_PAUSE_S
            return False

        return check

    @contextlib.asynccontextmanager
    async def connect(self, max_window_bytes: Callable[[], int]) -> AsyncIterator[Any]:
        """Open the additional connections, and yield a stub whose file transfers use them.

        Raises:
            StripesFailedError: If a call fails, for example because a proxy limits the connections of a client.
        """
        channels, is_reusable = self._take(), False
        try:
            yield _Stub([stub_of(it, max_window_bytes=lambda: max_window_bytes() // STRIPES) for it in channels])
            is_reusable = True
        except grpc.aio.AioRpcError as err:
            self._retry_at = time.monotonic() + RETRY_AFTER_S
            log.info("using one connection for %.0f s; another has failed: %s", RETRY_AFTER_S, err.details())
            raise StripesFailedError from err
        finally:
            if is_reusable and not self._spare:
                self._keep(channels)
            else:
                await _close(channels)

    def _take(self) -> list[grpc.aio.Channel]:
        """Return the spare channels, or new ones, and let them connect."""
        assert self._dial is not None
        if self._spare and self._closing:
            self._closing.cancel()
        channels, self._spare = self._spare or [self._dial() for _ in range(STRIPES)], []
        for channel in channels:
            channel.get_state(try_to_connect=True)
        return channels

    def _keep(self, channels: list[grpc.aio.Channel]) -> None:
        async def close_later() -> None:
            await asyncio.sleep(KEEP_OPEN_S)
            self._spare = []
            await _close(channels)

        self._spare, self._closing = channels, asyncio.create_task(close_later())


async def _close(channels: list[grpc.aio.Channel]) -> None:
    await asyncio.gather(*(channel.close() for channel in channels))


class _Stub:
    def __init__(self, stubs: list[Any]) -> None:
        self._stubs = stubs

    def GetFile(self, ask: FileAsk, timeout: float | None = None) -> stripes.Download:  # noqa: N802
        return stripes.Download(self._stubs, ask, timeout)

    async def PutFile(self, pieces: AsyncIterator[Any], timeout: float | None = None) -> FileState:  # noqa: N802
        return await stripes.upload(self._stubs, pieces, timeout)
