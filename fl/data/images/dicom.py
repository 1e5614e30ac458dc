"""Reads DICOM images for ``decoding``, with pydicom. It is an optional dependency, as only hospitals need it."""

from __future__ import annotations

import importlib.util
import warnings
from collections.abc import Iterable
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.data.images.pixels import MAX_PIXELS, Raster, Source, readable, too_large_error
from fl.errors import FaultError, TaskError

SUFFIXES = (".dcm", ".dic", ".dicom", ".ima")
"""Common DICOM suffixes. Many scanners and archives use no suffix, or a numeric one."""

MAGIC = b"DICM"
"""The magic number that follows the 128-byte preamble (DICOM PS3.10, 7.1)."""

_FRAME_ATTRIBUTES = {
    "PixelValueTransformationSequence": ("RescaleSlope", "RescaleIntercept"),
    "FrameVOILUTSequence": ("WindowCenter", "WindowWidth", "VOILUTFunction", "VOILUTSequence"),
}
"""Enhanced CT and MR files store these attributes in functional groups (DICOM PS3.3, C.7.6.16)."""


def check_installed(files: Iterable[Source]) -> None:
    """Fail early if there are DICOM files but pydicom is not installed.

    Raises:
        TaskError: Naming the first DICOM file and the package to install.
    """
    if importlib.util.find_spec("pydicom") is None:
        for path in files:
            if is_dicom(path):
                raise TaskError(
                    f"{path} is a DICOM file, and pydicom is not installed here",
                    hint="pip install pydicom",
                    public="the images are DICOM files, and pydicom is not installed here",
                )


def is_dicom(path: Source) -> bool:
    """Whether a file is DICOM, by its suffix or, if the suffix is missing or numeric, by its magic number.

    Raises:
        OSError: If it cannot be read.
    """
    suffix = path.suffix.lower()
    if suffix in SUFFIXES:
        return True
    if suffix[1:].isdigit() or not suffix:
        with path.open("rb") as file:
            return file.read(132)[128:] == MAGIC
    return False


def read_header(path: Source) -> Any:
    """Read the attributes of a file that has an image. Large values, such as the pixels, are read on first access.

    Raises:
        TaskError: If it is damaged, has no image, or its image is too large.
    """
    check_installed([path])
    import pydicom
    from pydicom.uid import DeflatedExplicitVRLittleEndian

    with _quiet():
        try:
            data = pydicom.dcmread(readable(path), force=True, defer_size=1 << 16)
            if data.file_meta.get("TransferSyntaxUID") == DeflatedExplicitVRLittleEndian:
                data = pydicom.dcmread(readable(path), force=True)  # offsets into a deflated file are meaningless
        except Exception as err:
            raise _refused(path, "is damaged", "a DICOM file is damaged") from err
        has_pixels = any(name in data for name in ("PixelData", "FloatPixelData", "DoubleFloatPixelData"))
        if not (has_pixels and data.get("Rows") and data.get("Columns")):
            kind = getattr(data.get("SOPClassUID"), "name", "") or "data of an unknown SOP class"
            what = f"is a DICOM file without an image: it holds {kind}"
            raise _refused(path, what, "a DICOM file holds no image")
        if int(data.Rows) * int(data.Columns) > MAX_PIXELS:
            raise too_large_error(path)
    return data


def count_frames(data: Any) -> int:
    """Return the number of frames in a file, from its header."""
    with _quiet():
        return max(1, int(data.get("NumberOfFrames") or 1))


def read(path: Source, frame: int | None, *, use_own_window: bool) -> Raster | npt.NDArray[np.uint8]:
    """Read one frame of a DICOM file: a raster, or an ``(H, W, 3)`` array if it is 8-bit colour.

    Args:
        path: The file.
        frame: Counted from 0; ``None`` if the file must have only one.
        use_own_window: Apply the file's window or VOI LUT. Otherwise values keep their unit (Hounsfield for CT).

    Raises:
        TaskError: If it has no image, has several frames but ``frame`` is ``None``, or no installed decoder reads it.
    """
    data = read_header(path)
    from pydicom.pixels import apply_color_lut

    if frame is None and count_frames(data) > 1:
        raise FaultError(
            f"{path} has {count_frames(data)} frames",
            hint='set task.frames to "all", "middle" or "first"',
            public="a DICOM file has several frames, and task.frames is not set",
        )
    with _quiet():
        values = _pixels(data, path, frame or 0)
        bits = int(data.get("BitsStored") or 8 * values.dtype.itemsize)
        if data.get("PhotometricInterpretation") == "PALETTE COLOR":
            values, bits = apply_color_lut(values, data)[..., :3], int(data.RedPaletteColorLookupTableDescriptor[2])
        if values.ndim == 2:
            _apply_functional_groups(data, frame or 0)
            return _grey(values[..., None], data, bits, use_own_window=use_own_window)
    # pydicom has converted other colour spaces to RGB.
    return values.astype(np.uint8) if bits <= 8 else Raster(values_HWC=values, default_window=(0, 2**bits - 1))


def _quiet() -> warnings.catch_warnings[None]:
    """Suppress pydicom's warnings, because they quote values of the file."""
    return warnings.catch_warnings(action="ignore")


def _refused(path: Source, what: str, public: str) -> TaskError:
    return TaskError(f"{path} {what}", hint="remove it, replace it, or name it in task.exclude", public=public)


def _pixels(data: Any, path: Source, frame: int) -> npt.NDArray[Any]:
    from pydicom.pixels import pixel_array
    from pydicom.uid import DeflatedExplicitVRLittleEndian

    syntax = data.file_meta.get("TransferSyntaxUID")
    # Given the path, pydicom reads only the bytes of this frame.
    source = readable(path) if count_frames(data) > 1 and syntax != DeflatedExplicitVRLittleEndian else data
    try:
        return np.asarray(pixel_array(source, index=frame))
    except Exception as err:  # pydicom raises whatever its decoders do
        kind = getattr(syntax, "name", "an unnamed format")
        raise TaskError(
            f"cannot read the image in {path}, which is {kind}: {err}",
            hint="pip install pylibjpeg pylibjpeg-libjpeg pylibjpeg-openjpeg, or save it uncompressed",
            public=f"a DICOM file uses an unsupported compression ({kind}), or is damaged",
        ) from err


def _apply_functional_groups(data: Any, frame: int) -> None:
    """Copy a frame's rescale and window attributes to the top level, where single-frame files have them."""
    shared, per_frame = data.get("SharedFunctionalGroupsSequence"), data.get("PerFrameFunctionalGroupsSequence")
    for group in [*(shared or ()), *(per_frame or ())[frame : frame + 1]]:
        for sequence, names in _FRAME_ATTRIBUTES.items():
            for item in (group.get(sequence) or ())[:1]:
                for name in names:
                    if name in item:
                        data[name] = item[name]


def _grey(stored: npt.NDArray[Any], data: Any, bits: int, *, use_own_window: bool) -> Raster:
    """Apply the greyscale pipeline of DICOM PS3.3, C.11: the modality LUT, then the VOI LUT or window."""
    values = _apply_modality_lut(stored, data)
    own = _own_window(values, data) if use_own_window else None
    window: tuple[float, float] | None = None
    if own:
        values, window = own
    elif data.get("ModalityLUTSequence"):
        table = _apply_modality_lut(
            np.arange(2 ** min(bits, 16)) - (2 ** (bits - 1) if stored.dtype.kind == "i" else 0), data
        )
        window = float(table.min()), float(max(table.max(), table.min() + 1))
    elif stored.dtype.kind != "f":
        lowest = -(2 ** (bits - 1)) if stored.dtype.kind == "i" else 0
        ends = _apply_modality_lut(np.array([lowest, lowest + 2**bits - 1]), data)
        window = float(ends.min()), float(ends.max())  # the slope may be negative
    return Raster(
        values_HWC=values,
        default_window=window,
        has_own_window=own is not None or bits <= 8,
        is_ct=data.get("Modality") == "CT",
        is_inverted=data.get("PhotometricInterpretation") == "MONOCHROME1",
        padding_HWC=_padding(stored, data),
    )


def _apply_modality_lut(stored: npt.NDArray[Any], data: Any) -> npt.NDArray[Any]:
    from pydicom.pixels import apply_modality_lut

    if data.get("ModalityLUTSequence"):
        return np.asarray(apply_modality_lut(stored, data))
    # Not pydicom's rescale, which ignores an intercept without a slope and fails on empty attributes.
    slope, intercept = float(data.get("RescaleSlope") or 1), float(data.get("RescaleIntercept") or 0)
    return stored if (slope, intercept) == (1, 0) else stored * slope + intercept


def _own_window(values: npt.NDArray[Any], data: Any) -> tuple[npt.NDArray[Any], tuple[float, float]] | None:
    """Apply the file's first VOI LUT or window. Return the values and their range, or ``None`` if none is valid."""
    from pydicom.pixels import apply_voi

    if data.get("VOILUTSequence"):
        bits = int(data.VOILUTSequence[0].LUTDescriptor[2])
        return apply_voi(np.rint(values).astype(np.int64), data), (0, 2**bits - 1)
    if data.get("WindowCenter") is None or data.get("WindowWidth") is None:
        return None
    centre, width = (float(np.ravel(data.get(name))[0]) for name in ("WindowCenter", "WindowWidth"))
    function = data.get("VOILUTFunction") or "LINEAR"
    if function == "LINEAR":
        centre, width = centre - 0.5, width - 1
    if not width > 0:  # anonymisers and converters write 0 or 1 as a placeholder
        return None
    if function == "SIGMOID":
        return np.tanh(2 * (values - centre) / width), (-1, 1)
    return values, (centre - width / 2, centre + width / 2)


def _padding(stored: npt.NDArray[Any], data: Any) -> npt.NDArray[np.bool_] | None:
    """Return a mask of the pixels with the padding value, or in the padding range (DICOM PS3.3, C.7.5.1.1.2)."""
    padding_values = [data.get(name) for name in ("PixelPaddingValue", "PixelPaddingRangeLimit")]
    if not isinstance(padding_values[0], int):
        return None
    # The cast wraps around, because writers often store the padding value of signed pixels as unsigned.
    ends = np.array([end for end in padding_values if isinstance(end, int)]).astype(stored.dtype)
    padding: npt.NDArray[np.bool_] = (ends.min() <= stored) & (stored <= ends.max())
    return padding
