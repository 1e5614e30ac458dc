"""Generates masks and adds them to vectors: AES-256-CTR (or ChaCha20) keystreams read as little-endian integers.

Sites use it to mask, and the server to unmask. Every stream has its own key, derived from a seed and a label, so the
initial counter is zero. A key is used for at most 2**28 bytes (a segment), far below the birthday bound of the block
cipher. Each 128 KiB block stays in the L2 cache while all streams are added to it, and the loop allocates nothing.
Both ciphers are seekable, so each thread processes its own range of the vector.
"""

from __future__ import annotations

import concurrent.futures
import itertools
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import CipherContext

from fl.secagg.ciphers import BLOCK_BYTES, cipher, fill
from fl.secagg.encoding import kdf
from fl.secagg.profiles import AES_SUITE, Vector
from fl.system.machine import portable

SEGMENT_BYTES = 1 << 28
STREAMS_AT_ONCE = 64
"""Maximum number of cipher states per thread; further streams are added in another pass."""

Masked = Vector | npt.NDArray[np.uint64]


class Stream:
    """One mask stream.

    Args:
        seed: 32 bytes, for this stream only.
        label: ``vector``, ``wide`` or ``aux``; streams with the same seed and different labels are independent.
        suite: The cipher suite.
    """

    __slots__ = ("_label", "_seed", "_suite")

    def __init__(self, seed: bytes, label: str, suite: str = AES_SUITE) -> None:
        self._seed, self._label, self._suite = seed, label, suite

    def context(self, offset_bytes: int, length_bytes: int) -> CipherContext:
        """Return a cipher positioned at an offset, a multiple of 64; the length must stay within one segment."""
        segment, start = divmod(offset_bytes, SEGMENT_BYTES)
        key = kdf(self._seed, self._suite, b"", "segment", self._label, segment)
        return cipher(key, start, self._suite, length_bytes=length_bytes)


def keystream(seed: bytes, label: str, count: int, dtype: npt.DTypeLike, suite: str = AES_SUITE) -> Masked:
    """Return the first ``count`` integers of a stream."""
    out: Masked = np.zeros(count, dtype)
    add_streams(out, [Stream(seed, label, suite)], [])
    return out


def add_streams(
    vector_P: Masked,
    plus: Sequence[Stream],
    minus: Sequence[Stream],
    *,
    threads: int | None = None,
    offset_bytes: int = 0,
) -> None:
    """Add streams to a vector and subtract others from it, in place, modulo the size of its integers.

    Args:
        vector_P: Unsigned integers, contiguous.
        plus: Streams to add.
        minus: Streams to subtract.
        threads: The number of threads; by default one per core, or one for short vectors.
        offset_bytes: The vector's position in the streams, a multiple of ``BLOCK_BYTES``.
    """
    assert vector_P.flags.c_contiguous
    assert vector_P.dtype.kind == "u"
    assert offset_bytes % BLOCK_BYTES == 0
    blocks = -(-vector_P.nbytes // BLOCK_BYTES)
    threads = min(threads or portable.cpu_count(), max(1, blocks // 8))
    work = [(stream, np.add) for stream in plus] + [(stream, np.subtract) for stream in minus]
    # Split at block boundaries, where a cipher can seek to.
    cuts = [min(vector_P.nbytes, blocks * part // threads * BLOCK_BYTES) for part in range(threads + 1)]
    width = vector_P.itemsize
    ranges = [
        (vector_P[start // width : stop // width], offset_bytes + start) for start, stop in itertools.pairwise(cuts)
    ]
    if threads == 1:
        _add_range(vector_P, offset_bytes, work)
        return
    with concurrent.futures.ThreadPoolExecutor(threads) as pool:
        for job in [pool.submit(_add_range, part, start, work) for part, start in ranges]:
            job.result()


def _add_range(vector_P: Masked, start: int, work: Sequence[tuple[Stream, np.ufunc]]) -> None:
    """Apply the streams, from their byte ``start``, to a vector."""
    stop = start + vector_P.nbytes
    width = vector_P.itemsize
    buffer = bytearray(BLOCK_BYTES)
    view = memoryview(buffer)
    mask = np.frombuffer(buffer, vector_P.dtype)
    for first in range(0, len(work), STREAMS_AT_ONCE):
        batch = work[first : first + STREAMS_AT_ONCE]
        position = start
        while position < stop:
            segment_end = min(stop, (position // SEGMENT_BYTES + 1) * SEGMENT_BYTES)
            contexts = [(stream.context(position, segment_end - position), operation) for stream, operation in batch]
            for block_start in range(position, segment_end, BLOCK_BYTES):
                size = min(BLOCK_BYTES, segment_end - block_start)
                first_element = (block_start - start) // width
                block = vector_P[first_element : first_element + size // width]
                piece, bytes_ = (mask, view) if size == BLOCK_BYTES else (mask[: size // width], view[:size])
                for context, operation in contexts:
                    fill(context, bytes_)
                    operation(block, piece, block)
            position = segment_end
    for index in range(0, BLOCK_BYTES, 4096):
        buffer[index : index + 4096] = bytes(4096)
