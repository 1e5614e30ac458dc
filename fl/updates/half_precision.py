"""Compression of updates to 16 bits per parameter; in a file they are safetensors of that type.

``bfloat16`` has float32's range and 8 bits of precision; ``float16`` has 11 bits and a maximum of 65,504.
Shape letters: P parameters, B elements of a block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Literal

import numpy as np
import numpy.typing as npt

from fl.arrays import BLOCK, F32, Layout, LazyArrays

U16 = npt.NDArray[np.uint16]
Half = Literal["bfloat16", "float16"]

DTYPES: Mapping[Half, str] = {"bfloat16": "BF16", "float16": "F16"}
"""The safetensors name of each type."""

LARGEST: Mapping[Half, float] = {"bfloat16": (2 - 2**-7) * 2.0**127, "float16": 65504.0}


def narrow(values_B: F32, kind: Half) -> U16:
    """Round to 16-bit patterns, ties to even. Finite values saturate; all others become NaN."""
    largest = LARGEST[kind]
    if not (values_B.max(initial=0) <= largest and values_B.min(initial=0) >= -largest):  # true for NaN too
        values_B = np.where(np.isfinite(values_B), np.clip(values_B, -largest, largest), np.float32("nan"))
    if kind == "float16":
        return values_B.astype(np.float16).view(np.uint16)
    bits_B = values_B.view(np.uint32)
    return ((bits_B + (0x7FFF + ((bits_B >> 16) & 1))) >> 16).astype(np.uint16)


def widen(bits_B: U16, kind: Half) -> F32:
    """Convert 16-bit patterns to float32, exactly."""
    if kind == "float16":
        return bits_B.view(np.float16).astype(np.float32)
    return (bits_B.astype(np.uint32) << 16).view(np.float32)


class HalfArrays(LazyArrays):
    """Named arrays that are stored in 16 bits and converted to float32 on access.

    Args:
        layout: Names and shapes.
        bits_P: The bit patterns of all arrays, shape ``(P,)``.
        kind: The 16-bit type.
        release: Releases the pages of ``bits_P``, if it is memory-mapped.
    """

    def __init__(self, layout: Layout, bits_P: U16, kind: Half, release: Callable[[], None] = lambda: None) -> None:
        self.bits_P, self.kind, self._release = bits_P, kind, release
        spans, shapes = layout.spans(), dict(layout.entries)
        super().__init__(layout, lambda name: widen(bits_P[spans[name]], kind).reshape(shapes[name]))

    def blocks(self) -> Iterator[tuple[str, F32]]:
        """See ``fl.arrays.named_blocks``."""
        for name, span in self.layout.spans().items():
            for start in range(span.start, span.stop, BLOCK):
                yield name, widen(self.bits_P[start : min(start + BLOCK, span.stop)], self.kind)
                self._release()
