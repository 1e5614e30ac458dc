"""One picture as values from 0 to 255, whatever it was saved as.

Grey pictures of more than 8 bits are scaled by what they can hold, or by a window that the run file states. Photos are
turned as their EXIF data says, and transparent ones stand on a stated ground.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import numpy.typing as npt

from fl.errors import TaskError
from fl.tasks import dicom
from fl.tasks.pixels import MOST_PIXELS, Window, grey, too_large

if TYPE_CHECKING:
    from PIL.Image import Image

U8 = npt.NDArray[np.uint8]

Ground = Literal["black", "white"]

SUFFIXES = (
    ".avif", ".bmp", ".gif", ".jfif", ".jp2", ".jpe", ".jpeg", ".jpg", ".pbm", ".pgm", ".png", ".ppm", ".tif", ".tiff",
    ".webp",
)  # fmt: skip
"""What counts as a picture, beside DICOM files."""

ORIENTATION = 0x0112
"""The EXIF tag that says how a camera was held."""


def decode(
    path: Path, size: int, channels: Literal[1, 3], *, window: Window | None = None, ground: Ground = "black"
) -> U8:
    """A picture as values from 0 to 255, shape ``(channels, size, size)``.

    Args:
        path: The file; one with DICOM's mark or suffix is read as that.
        size: Height and width wanted.
        channels: 1 for grey, 3 for colour.
        window: Values of grey pictures with more than 8 bits that become 0 and 255.
        ground: What transparent pictures stand on.

    Raises:
        TaskError: If it is unreadable or too large, or nobody can know what its values mean; with its path.
    """
    from PIL import Image

    mode = "L" if channels == 1 else "RGB"
    try:
        if dicom.is_dicom(path):
            whole = dicom.read(path, window)
            resized = whole.convert(mode).resize((size, size), Image.Resampling.BILINEAR)
        else:
            with Image.open(path) as picture:
                if picture.width * picture.height > MOST_PIXELS:  # Pillow's own limit may be switched off
                    raise too_large(path)
                whole = _eight_bits(_upright(picture), path, window, ground)
                whole = whole if whole.mode == mode else whole.convert(mode)  # which would copy it
                resized = whole.resize((size, size), Image.Resampling.BILINEAR)
    except Image.DecompressionBombError as err:
        raise too_large(path) from err
    except (OSError, ValueError, SyntaxError) as err:  # Pillow raises all of these
        raise TaskError(
            f"cannot read the picture {path}: {err}",
            hint="remove it, or replace it",
            public="a picture cannot be read",
        ) from err
    values = np.asarray(resized, np.uint8).reshape(size, size, channels)
    return np.array(values.transpose(2, 0, 1), order="C")  # a copy: Pillow's own memory is not writable


def _upright(picture: Image) -> Image:
    """A picture as it was seen, not as the camera was held."""
    from PIL import ImageOps

    picture.load()  # Pillow turns a TIFF itself when it loads it
    return ImageOps.exif_transpose(picture) if picture.getexif().get(ORIENTATION, 1) != 1 else picture


def _eight_bits(picture: Image, path: Path, window: Window | None, ground: Ground) -> Image:
    """A picture with values from 0 to 255 and without transparent parts."""
    from PIL import Image

    if picture.mode[0] in "IF":
        values = np.asarray(picture)
        return grey(values, *(window or _range(picture, values, path)))
    if picture.has_transparency_data:
        whole = picture.convert("RGBA")
        if whole.getchannel("A").getextrema() != (255, 255):
            return Image.alpha_composite(Image.new("RGBA", whole.size, ground), whole)
    return picture


def _range(picture: Image, values: npt.NDArray[Any], path: Path) -> Window:
    """What a picture of more than 8 bits can hold: 16 bits up to 65535, decimal numbers from 0 to 1.

    Raises:
        TaskError: If that cannot be known.
    """
    # Pillow has 16 bits of PNG and PNM as 32, in some versions.
    if picture.mode.startswith("I;16") or picture.format in ("PNG", "PPM"):
        return 0, 65535
    if picture.mode == "F" and np.nanmin(values) >= 0 and np.nanmax(values) <= 1:
        return 0, 1
    kind = "decimal numbers" if picture.mode == "F" else "signed or 32-bit numbers"
    raise TaskError(
        f"the picture {path} has {kind} from {values.min():g} to {values.max():g}, and what is black and white is open",
        hint="say it in the run file: task.window = [LOW, HIGH]",
        public=f"a picture has {kind}, and task.window does not say which are black and white",
    )
