"""Decode one image file into values from 0 to 255, whatever its format.

Images of more than 8 bits are scaled by the range of their data type, by a DICOM file's own window, or by the window of
the run file, and are not rounded. EXIF orientation is applied, and transparent parts show a chosen background.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import numpy.typing as npt

from fl.arrays import F32
from fl.data.images import dicom, high_bit_depth
from fl.data.images.pixels import MAX_PIXELS, Raster, Source, Window, readable, too_large_error
from fl.errors import TaskError
from fl.system.error_details import (
    UnreadableImage,
    with_detail,
)

if TYPE_CHECKING:
    from PIL.Image import Image

U8 = npt.NDArray[np.uint8]

Background = Literal["black", "white"]

SUFFIXES = (
    ".avif", ".bmp", ".gif", ".jfif", ".jp2", ".jpe", ".jpeg", ".jpg", ".pbm", ".pgm", ".png", ".ppm", ".tif", ".tiff",
    ".webp",
)  # fmt: skip
"""Suffixes of supported image formats other than DICOM."""

MULTI_FRAME_SUFFIXES = (".avif", ".gif", ".png", ".tif", ".tiff", ".webp")
"""Formats with pages or animation. Further images in a JPEG file are previews and depth maps."""

_SUBFILE_TYPE, _PREVIEW_OR_MASK = 254, 0b101  # a TIFF tag, and its bits for pages that accompany another page

_LUMA = np.array([0.299, 0.587, 0.114], np.float32)
"""Weights of red, green and blue in grey (ITU-R 601), as Pillow uses them."""


def decode(
    path: Source, size: int, channels: Literal[1, 3], *, window: Window | None = None, ground: Background = "black"
) -> U8:
    """Call ``load`` and round the result to 8 bits."""
    values = load(path, size, channels, window=window, ground=ground)
    return np.rint(values).astype(np.uint8)


def load(
    path: Source,
    size: int,
    channels: Literal[1, 3],
    *,
    window: Window | None = None,
    ground: Background = "black",
    frame: int | None = None,
    on_unread_frames: Callable[[Any], None] | None = None,
) -> U8 | F32:
    """Load an image as values from 0 to 255, shape ``(channels, size, size)``: float32 for more than 8 bits.

    Args:
        path: The file. It is read as DICOM if it has a DICOM suffix or magic number.
        size: Output height and width, in pixels.
        channels: 1 for grey, 3 for colour.
        window: The values that become 0 and 255 in greyscale DICOM files and in images of more than 8 bits.
        ground: The background of transparent parts.
        frame: One of ``list_frames``. ``None`` reads the first, but refuses a DICOM file that has several.
        on_unread_frames: Called with ``path`` if ``frame`` is ``None`` and the file has further pages or frames.

    Raises:
        TaskError: If it is unreadable or too large, or black and white are undefined; with its path.
    """
    from PIL import Image

    shape, mode = (size, size), "L" if channels == 1 else "RGB"
    with open_frame(path, frame, use_own_window=window is None, on_unread_frames=on_unread_frames) as image:
        if not isinstance(image, Raster):
            full_size = _opaque(image, ground)
            full_size = full_size if full_size.mode == mode else full_size.convert(mode)  # which would copy it
            values = np.asarray(full_size.resize(shape, Image.Resampling.BILINEAR), np.uint8).reshape(*shape, channels)
            return np.array(values.transpose(2, 0, 1), order="C")  # a copy: Pillow's own memory is not writable
    levels_HWC = image.levels(window, path, background=255 * (ground == "white"))
    planes = [
        Image.fromarray(plane).resize(shape, Image.Resampling.BILINEAR) for plane in np.moveaxis(levels_HWC, 2, 0)
    ]
    levels_CHW = np.stack([np.asarray(plane, np.float32) for plane in planes])
    if len(planes) > channels:
        return np.asarray((levels_CHW * _LUMA[:, None, None]).sum(axis=0, keepdims=True), np.float32)
    return np.repeat(levels_CHW, channels // len(planes), axis=0)


@contextlib.contextmanager
def open_frame(
    path: Source, frame: int | None, *, use_own_window: bool, on_unread_frames: Callable[[Any], None] | None = None
) -> Iterator[Raster | Image]:
    """Open one frame at full size: a Pillow image if it has 8 bits and no window applies, otherwise a raster.

    Raises:
        TaskError: If it is unreadable or too large.
    """
    from PIL import Image

    with reading(path):
        if dicom.is_dicom(path):
            scan = dicom.read(path, frame, use_own_window=use_own_window)
            yield scan if isinstance(scan, Raster) else Image.fromarray(scan)
            return
        with Image.open(readable(path)) as image:
            if frame:
                image.seek(frame)
            may_have_more = frame is None and getattr(image, "is_animated", False)
            if may_have_more and on_unread_frames and len(list_frames(path)) > 1:
                on_unread_frames(path)
            if image.width * image.height > MAX_PIXELS:  # Pillow's own limit may be switched off
                raise too_large_error(path)
            yield high_bit_depth.read(image, path) or high_bit_depth.upright(image)


def list_frames(path: Source) -> Sequence[int]:
    """Return the indices of a file's pages or frames, without previews and reduced copies. No pixels are decoded.

    Raises:
        TaskError: If it is unreadable.
    """
    from PIL import Image

    with reading(path):
        if dicom.is_dicom(path):
            return range(dicom.count_frames(dicom.read_header(path)))
        if path.suffix.lower() not in MULTI_FRAME_SUFFIXES:
            return (0,)
        with Image.open(readable(path)) as image:
            frames = range(1 if image.format == "MPO" else getattr(image, "n_frames", 1))
            if image.format != "TIFF":
                return frames
            return [frame for frame in frames if _is_full_page(image, frame)] or (0,)


def choose_frame(path: Source, frames: str | None) -> int | None:
    """Return the ``frame`` argument of ``load`` for ``task.frames``: ``middle``, ``first`` or unset."""
    if frames is None:
        return None
    numbers = list_frames(path)
    return numbers[len(numbers) // 2 if frames == "middle" else 0]


@contextlib.contextmanager
def reading(path: Source) -> Iterator[None]:
    """Turn the errors of Pillow and pydicom into a ``TaskError`` with the path."""
    from PIL import Image, UnidentifiedImageError

    try:
        yield
    except Image.DecompressionBombError as err:
        raise too_large_error(path) from err
    except (OSError, ValueError, SyntaxError, EOFError, TypeError) as err:  # Pillow raises all of these
        is_tiff = path.suffix.lower() in (".tif", ".tiff") and isinstance(err, UnidentifiedImageError)
        error = TaskError(
            f"cannot read the image {path}: {err}",
            hint="save it with 8 or 16 bits, or as 32-bit greyscale" if is_tiff else "remove it, or replace it",
            public="an image cannot be read",
        )
        raise with_detail(error, UnreadableImage()) from err


def _is_full_page(tiff: Any, page: int) -> bool:
    tiff.seek(page)
    return not tiff.tag_v2.get(_SUBFILE_TYPE, 0) & _PREVIEW_OR_MASK


def _opaque(image: Image, ground: Background) -> Image:
    from PIL import Image

    if image.has_transparency_data:
        rgba = image.convert("RGBA")
        if rgba.getchannel("A").getextrema() != (255, 255):
            return Image.alpha_composite(Image.new("RGBA", rgba.size, ground), rgba)
    return image
