"""Pixel values of more than 8 bits, and their mapping to the range from 0 to 255.

The mapping uses only the image itself and the run file, never another image, as differential privacy requires.

Shape letters: H height, W width, C channels (1 or 3).
"""

from __future__ import annotations

import dataclasses
import io
from pathlib import Path
from typing import IO, Any, Literal

import numpy as np
import numpy.typing as npt

from fl.arrays import F32
from fl.errors import TaskError

Window = tuple[float, ...] | Literal["auto"]
"""The values that become black and white; ``auto`` for the lowest and the highest value of each image."""

MAX_PIXELS = 178_956_970
"""Maximum pixels per image. It is Pillow's default hard limit, twice the size at which Pillow warns."""


@dataclasses.dataclass(frozen=True, slots=True)
class MemoryFile:
    """The content of an image file that was never on this disk, with the parts of ``Path`` that the decoders use."""

    content: bytes = dataclasses.field(repr=False)
    suffix: str

    def open(self, mode: str = "rb") -> IO[bytes]:
        """Return a stream of the content."""
        return io.BytesIO(self.content)

    def __str__(self) -> str:
        return "in memory"


Source = Path | MemoryFile


def readable(source: Source) -> Path | IO[bytes]:
    """Return the argument with which Pillow and pydicom open a source."""
    return source.open() if isinstance(source, MemoryFile) else source


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Raster:
    """An image at the precision of its file."""

    values_HWC: npt.NDArray[Any]
    """In the file's unit, such as Hounsfield units for CT."""

    default_window: tuple[float, float] | None
    """Black and white if the run file sets no window; ``None`` if the file does not define them."""

    has_own_window: bool = False
    """Whether ``default_window`` was chosen for display. Otherwise it is the whole range of the data type."""

    is_ct: bool = False
    """Whether the values are Hounsfield units, of whose range soft tissue covers only a few percent."""

    is_inverted: bool = False
    """Whether low values are white."""

    padding_HWC: npt.NDArray[np.bool_] | None = None
    """Pixels outside the scanned area, which become black."""

    opacity_HWC: F32 | None = None
    """From 0 for transparent to 1 for opaque, with one channel."""

    def measured(self) -> npt.NDArray[Any]:
        """Return the finite values that are not padding, flattened."""
        values = self.values_HWC.ravel() if self.padding_HWC is None else self.values_HWC[~self.padding_HWC]
        return values[np.isfinite(values)] if values.dtype.kind == "f" else values

    def bounds(self, window: Window | None, path: Source) -> tuple[float, float]:
        """Return the values that become black and white.

        Raises:
            TaskError: If neither the file nor ``window`` defines them.
        """
        if window is not None and window != "auto":
            return window[0], window[1]
        if window is None and self.default_window is not None:
            return self.default_window
        values = self.measured()
        low, high = (float(values.min()), float(values.max())) if values.size else (0.0, 0.0)
        if window == "auto":
            return low, high if high > low else low + max(1.0, abs(low))
        kind = "decimal numbers" if values.dtype.kind == "f" else "signed or 32-bit numbers"
        raise TaskError(
            f"the image {path} has {kind} from {low:g} to {high:g}, and does not define black and white",
            hint='set task.window = [LOW, HIGH], or task.window = "auto"',
            public=f"an image has {kind}, and task.window does not define black and white",
        )

    def levels(self, window: Window | None, path: Source, *, background: float = 0) -> F32:
        """Scale the values to [0, 255], shape ``(H, W, C)``; not rounded, so that a wide window loses no detail.

        Raises:
            TaskError: As ``bounds``.
        """
        low, high = self.bounds(window, path)
        scaled = self.values_HWC.astype(np.result_type(self.values_HWC, np.float32))
        scaled -= low
        scaled /= (high - low) / 255
        levels_HWC: F32 = np.nan_to_num(scaled.clip(0, 255, out=scaled), copy=False).astype(np.float32, copy=False)
        if self.is_inverted:
            np.subtract(255, levels_HWC, out=levels_HWC)
        if self.padding_HWC is not None:
            levels_HWC[self.padding_HWC] = 0
        if self.opacity_HWC is not None:
            levels_HWC += (background - levels_HWC) * (1 - self.opacity_HWC)
        return levels_HWC


def too_large_error(path: Source) -> TaskError:
    """Return the error for an image that exceeds ``MAX_PIXELS``."""
    return TaskError(
        f"the image {path} has more than {MAX_PIXELS // 1_000_000} million pixels",
        hint="split it into tiles, or downscale it",
        public=f"an image has more than {MAX_PIXELS // 1_000_000} million pixels",
    )
