"""PNG, TIFF, PNM and JPEG 2000 images of more than 8 bits per channel, read through Pillow without losing bits.

Pillow has no mode for 16-bit colour and keeps only the high byte of each sample. Its decoders do see both bytes, and
the *raw mode* of a tile selects which one is kept. So such an image is decoded twice, the second time with the raw mode
of the opposite byte order, which yields the low bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from fl.data.images.pixels import Raster, Source, readable

if TYPE_CHECKING:
    from PIL.Image import Image

ORIENTATION = 0x0112
"""The EXIF orientation tag."""

_BITS_PER_SAMPLE, _PHOTOMETRIC, _PLANAR, _SAMPLE_FORMAT = 258, 262, 284, 339  # TIFF tags

_NATIVE = {"I;16BS": "I;16NS", "I;32BS": "I;32NS", "F;32BF": "F;32NF"}
"""libtiff returns samples in native byte order, but Pillow unpacks these as big-endian and gets garbage."""


def upright(image: Image) -> Image:
    """Load an image and apply its EXIF orientation."""
    from PIL import ImageOps

    # With a file name, Pillow maps an uncompressed TIFF into memory in its rotated size, which scrambles the pixels.
    vars(image)["filename"] = ""
    image.load()  # Pillow rotates a TIFF itself when it loads it
    return ImageOps.exif_transpose(image) if image.getexif().get(ORIENTATION, 1) != 1 else image


def read(image: Any, path: Source) -> Raster | None:
    """Read the current frame of an opened, not yet loaded image; return ``None`` if only 8 bits can be read."""
    if image.mode[0] in "IF":
        return _grey(image)
    if not is_high_depth(image, path) or is_truncated(image, path):
        return None
    values = _colour(image, path)
    highest = image.tile[0][3][-1] if image.format == "PPM" else 65535
    opacity = values[..., -1:].astype(np.float32) / np.float32(highest) if image.mode == "RGBA" else None
    colours = values if opacity is None else values[..., :-1]
    return Raster(values_HWC=colours, default_window=(0, highest), opacity_HWC=opacity)


def is_high_depth(image: Any, path: Source) -> bool:
    """Whether an opened, not yet loaded image has more than 8 bits per channel."""
    if image.mode[0] in "IF":
        return True
    if image.format == "TIFF":
        return bool(max(image.tag_v2.get(_BITS_PER_SAMPLE, (1,))) > 8)
    if image.format == "PPM":
        return bool(image.tile[0][0] != "raw" and image.mode == "RGB" and image.tile[0][3][-1] > 255)
    if image.format == "JPEG2000":
        with path.open("rb") as file:
            size_segment = file.read(1 << 16).partition(b"\xff\x4f\xff\x51")[2]
        return len(size_segment) > 38 and size_segment[38] & 0x7F >= 8  # Ssiz: the first channel's bits, minus 1
    return image.format == "PNG" and any(";16" in _raw_mode(tile) for tile in image.tile)


def is_truncated(image: Any, path: Source) -> bool:
    """Whether an opened, not yet loaded image is in a colour layout of which only the high 8 bits can be read."""
    if image.mode[0] in "IF" or not is_high_depth(image, path):
        return False
    codec, raw_mode = image.tile[0][0], _raw_mode(image.tile[0])
    if image.format == "TIFF":
        has_fixed_unpacker = codec == "libtiff" and image.tag_v2.get(_PLANAR, 1) == 2
        return has_fixed_unpacker or image.mode == "CMYK" or raw_mode.startswith("RGBa")
    return codec in ("jpeg2k", "ppm_plain") or image.tell() > 0  # later frames of a PNG are drawn over earlier ones


def _grey(image: Any) -> Raster:
    tags = image.tag_v2 if image.format == "TIFF" else {}
    if image.tile and image.tile[0][0] == "libtiff":
        _change_raw_mode(image, lambda mode: _NATIVE.get(mode, mode))
    values = np.asarray(upright(image))
    window: tuple[float, float] | None = None
    # Some versions of Pillow open 16-bit PNG and PNM files in the 32-bit mode.
    if image.mode.startswith("I;16") or (image.mode == "I" and image.format in ("PNG", "PPM")):
        window = 0, 2 ** tags.get(_BITS_PER_SAMPLE, (16,))[0] - 1
    elif image.mode == "F" and not ((values < 0) | (values > 1)).any():
        window = 0, 1
    elif image.mode == "I" and tags and tags.get(_SAMPLE_FORMAT, (1,))[0] == 1:
        values = values.view(np.uint32)
    return Raster(values_HWC=values[..., None], default_window=window, is_inverted=tags.get(_PHOTOMETRIC) == 0)


def _colour(image: Any, path: Source) -> npt.NDArray[np.uint16]:
    """Return all channels with 16 bits, opacity last. ``image`` itself is not loaded."""
    from PIL import Image

    if image.format == "PPM":
        with path.open("rb") as file:
            samples = np.frombuffer(file.read(), ">u2", count=3 * image.width * image.height, offset=image.tile[0][2])
        return samples.astype(np.uint16).reshape(image.height, image.width, 3)

    def decoded(change: Callable[[str], str]) -> npt.NDArray[np.uint8]:
        with Image.open(readable(path)) as reopened:
            reopened.seek(image.tell())
            _change_raw_mode(reopened, change)
            return np.asarray(upright(reopened))

    raw_mode = _raw_mode(image.tile[0])
    if raw_mode == "LA;16B":  # four bytes per pixel: grey and opacity
        return np.ascontiguousarray(decoded(lambda _: "RGBA")).view(">u2").astype(np.uint16)
    if raw_mode.endswith("N"):
        is_little_endian = np.little_endian
    else:
        is_little_endian = image.format == "TIFF" and image.tag_v2.prefix == b"II"
    high, low = ("L", "B") if is_little_endian else ("B", "L")
    values = decoded(lambda mode: f"{mode.partition(';')[0]};16{high}").astype(np.uint16)
    values <<= 8
    values |= decoded(lambda mode: f"{mode.partition(';')[0]};16{low}")
    return values


def _raw_mode(tile: Any) -> str:
    return str(tile[3] if isinstance(tile[3], str) else tile[3][0])


def _change_raw_mode(image: Any, change: Callable[[str], str]) -> None:
    tiles = []
    for tile in image.tile:
        mode = change(_raw_mode(tile))
        fields = (*tile[:3], mode if isinstance(tile[3], str) else (mode, *tile[3][1:]))
        tiles.append(tile._make(fields) if hasattr(tile, "_make") else fields)  # a named tuple since Pillow 11
    image.tile = tiles
