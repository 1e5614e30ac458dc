"""Updates of 16 bits a parameter; in a file they are safetensors of that type.

``bfloat16`` has float32's range and 8 bits of precision, ``float16`` has 11 and ends at 65,504.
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
"""What safetensors calls them."""

LARGEST: Mapping[Half, float] = {"bfloat16": (2 - 2**-7) * 2.0**127, "float16": 65504.0}


def narrow(values_B: F32, kind: Half) -> U16:
    """The bits of the nearest numbers, ties to even. What is finite stays so, and all else becomes NaN."""
    largest = LARGEST[kind]
    if not (values_B.max(initial=0) <= largest and values_B.min(initial=0) >= -largest):  # true for NaN too
        values_B = np.where(np.isfinite(values_B), np.clip(values_B, -largest, largest), np.float32("nan"))
    if kind == "float16":
        return values_B.astype(np.float16).view(np.uint16)
    bits_B = values_B.view(np.uint32)
    return ((bits_B + (0x7FFF + ((bits_B >> 16) & 1))) >> 16).astype(np.uint16)


def widen(bits_B: U16, kind: Half) -> F32:
    """The same numbers as float32, exactly."""
    if kind == "float16":
        return bits_B.view(np.float16).astype(np.float32)
    return (bits_B.astype(np.uint32) << 16).view(np.float32)


class HalfArrays(LazyArrays):
    """Named arrays that are kept in 16 bits, and are float32 for whoever looks one up.

    Args:
        layout: Names and shapes.
        bits_P: All of them, shape ``(P,)``.
        kind: Of the numbers.
        release: Gives back the pages of ``bits_P``, if it is mapped.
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
