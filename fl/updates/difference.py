"""The difference between two model files at one byte per parameter, which the sites of a thin run download.

The centre rounds the difference and commits the *rounded* model, so a site that applies it gets the same bytes. Each
block of ``BLOCK`` elements has its own scale. A block is sent exactly if it has a part of a buffer, or parts of several
tensors, whose scales may differ.

A file has, in little-endian order:

1. the header of the new model's file;
2. records: their number of elements (uint32), a scale for each block (float32; -1 for an exact block), the integers of
   the other blocks (int8), and the values of the exact ones (float32);
3. ``NAMES_BYTES`` with the digests of the old and the new file.

Shape letters: C elements of a record, K its blocks, B elements of a block.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from fl.arrays import F32, MAX_HEADER_BYTES, Layout
from fl.system.files.file_errors import writing

BLOCK = 256
RECORD = 1 << 18
"""The largest C."""
NAMES_BYTES = 160
_LARGEST = 127
_EXACT = -1.0
_MIN_PEAK, _MAX_PEAK = 1e-30, 1e30
"""Beyond these, the arithmetic could overflow, or depend on a processor's handling of subnormal numbers."""


class DifferenceWriter:
    """Rounds the consecutive parts of a new model, and writes their difference.

    Args:
        file: The open file.
        header: The bytes before the vector in the new model's file.
        layout: The model's tensors.
        exact: The positions of those that are not rounded.
    """

    def __init__(self, file: BinaryIO, header: bytes, layout: Layout, exact: Collection[int]) -> None:
        self._file = file
        self._start = 0
        bounds = list(itertools.accumulate((math.prod(shape) for _, shape in layout.entries), initial=0))
        self._is_exact = np.zeros(-(-layout.size // BLOCK), bool)
        self._is_exact[[bound // BLOCK for bound in bounds if bound % BLOCK]] = True
        for tensor in exact:
            self._is_exact[bounds[tensor] // BLOCK : -(-bounds[tensor + 1] // BLOCK)] = True
        file.write(header)

    def round(self, old: F32, new: F32) -> None:
        """Replace the next part of the new model with what a site computes. Only the last may end within a block."""
        assert self._start % BLOCK == 0
        for start in range(0, new.size, RECORD):
            self._record(old[start : start + RECORD], new[start : start + RECORD])

    def finish(self, old_digest: str, new_digest: str) -> None:
        """End the file with the digests by which sites know the two models."""
        self._file.write(f"{old_digest} {new_digest}".encode().ljust(NAMES_BYTES))

    def _record(self, old_C: F32, new_C: F32) -> None:
        old_KB, new_KB = _blocks(old_C), _blocks(new_C)
        first = self._start // BLOCK
        self._start += new_C.size
        with np.errstate(over="ignore", invalid="ignore", divide="ignore"):
            change_KB = new_KB - old_KB
            peaks_K = np.maximum(change_KB.max(axis=1), -change_KB.min(axis=1))
            is_usual_K = (peaks_K == 0) | ((peaks_K >= _MIN_PEAK) & (peaks_K <= _MAX_PEAK))
            is_exact_K = self._is_exact[first : first + len(new_KB)] | ~is_usual_K
            scales_K = np.where(is_exact_K, np.float32(_EXACT), np.abs(peaks_K) / np.float32(_LARGEST))
            change_KB *= np.where(scales_K > 0, 1 / scales_K, 0)[:, None]
            integers_KB = np.rint(change_KB, out=change_KB).astype(np.int8)
        exact_KB = new_KB[is_exact_K]
        self._file.write(new_C.size.to_bytes(4, "little"))
        for array in (scales_K, integers_KB[~is_exact_K], exact_KB):
            self._file.write(array.astype(array.dtype.newbyteorder("<"), copy=False).tobytes())
        new_C[:] = _applied(old_KB, scales_K, integers_KB, exact_KB, change_KB).reshape(-1)[: new_C.size]


@contextlib.contextmanager
def writing_difference(path: Path, header: bytes, layout: Layout, exact: Collection[int]) -> Iterator[DifferenceWriter]:
    """Yield a writer. Its file is not synced, because sites verify the result.

    Raises:
        StorageError: If writing fails.
    """
    with writing(path):
        path.unlink(missing_ok=True)  # the gateway may still serve an earlier one
        with path.open("wb") as file:
            yield DifferenceWriter(file, header, layout, exact)


def digests_in(path: Path) -> tuple[str, str] | None:
    """Return the digests of the old and the new model; ``None`` if the file is missing or incomplete."""
    try:
        with path.open("rb") as file:
            file.seek(-NAMES_BYTES, 2)
            old_digest, new_digest = file.read().decode("ascii").split()
    except (OSError, ValueError):
        return None
    return old_digest, new_digest


def apply(old: BinaryIO, difference: BinaryIO, write: Callable[[memoryview], None]) -> None:
    """Pass the bytes of the new model's file to ``write``. The caller must verify their digest.

    Raises:
        ValueError: If the difference is malformed, or does not fit the old model.
    """
    left = old.seek(0, 2)
    old.seek(0)
    left = (left - len(_header(old))) // 4
    write(memoryview(_header(difference)))
    while left > 0:
        size = int(_read(difference, "<u4", 1)[0])
        if not 0 < size <= min(left, RECORD):
            raise ValueError(f"a record has {size} elements")
        left -= size
        old_KB = _blocks(_read(old, "<f4", size))
        scales_K = _read(difference, "<f4", len(old_KB))
        is_rounded_K = scales_K != _EXACT
        num_rounded = int(is_rounded_K.sum())
        integers_KB = _read(difference, "i1", num_rounded * BLOCK).reshape(-1, BLOCK)
        exact_KB = _read(difference, "<f4", (len(old_KB) - num_rounded) * BLOCK).reshape(-1, BLOCK)
        if len(exact_KB):
            rounded_KB, integers_KB = integers_KB, np.zeros(old_KB.shape, np.int8)
            integers_KB[is_rounded_K] = rounded_KB
        new_KB = _applied(old_KB, scales_K, integers_KB, exact_KB, np.empty(old_KB.shape, np.float32))
        write(new_KB.reshape(-1)[:size].astype("<f4", copy=False).data.cast("B"))


def _applied(old_KB: F32, scales_K: F32, integers_KB: npt.NDArray[np.int8], exact_KB: F32, out_KB: F32) -> F32:
    """Return the new blocks. The product and the sum are rounded separately, so every processor gets the same bits."""
    with np.errstate(over="ignore", invalid="ignore"):
        np.copyto(out_KB, integers_KB)
        out_KB *= scales_K[:, None]
        out_KB += old_KB
    out_KB[scales_K == _EXACT] = exact_KB
    return out_KB


def _blocks(values_C: F32) -> F32:
    """Return the values as rows of ``BLOCK``; a copy with zeros at the end if they do not fill the last."""
    if padding := -values_C.size % BLOCK:
        values_C = np.concatenate([values_C, np.zeros(padding, np.float32)])
    return values_C.reshape(-1, BLOCK)


def _header(file: BinaryIO) -> bytes:
    length = _read(file, "<u8", 1)
    if length[0] > MAX_HEADER_BYTES:
        raise ValueError("the header is too long")
    return length.tobytes() + _read(file, "u1", int(length[0])).tobytes()


def _read(file: BinaryIO, dtype: str, count: int) -> npt.NDArray[Any]:
    """Read an array; raises ``ValueError`` if the file ends before."""
    return np.frombuffer(file.read(count * np.dtype(dtype).itemsize), dtype, count)
