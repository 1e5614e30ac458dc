"""Refuses or reports images that are readable but misread: lost contrast, unread pages, masks.

Images are decoded lazily, so these checks run when a site's images are listed. Names are checked for all files, headers
and pixels for a bounded sample. A check never changes what is read, so that an example does not depend on other files.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import itertools
import re
from collections.abc import Container, Iterator, Sequence
from pathlib import Path

import numpy as np

from fl.data import data_warnings
from fl.data.images import decoding, dicom, folders, high_bit_depth, label_table
from fl.data.images.pixels import Raster, Window
from fl.errors import TaskError

MAX_HEADERS = 256
"""Files of a site whose header is read."""

MAX_DECODED, MAX_DECODED_PIXELS = 24, 1 << 25
"""Images of more than 8 bits that are decoded; decoding stops at whichever limit is reached first."""

NARROW_WITHOUT_WINDOW, NARROW_WITH_WINDOW = 1 / 4, 1 / 16
"""The fraction of the range from black to white up to which contrast is too low. 14 bits of 16 are a quarter."""

_MASK_WORD = re.compile(
    r"(?:bin|seg)?masks?|seg(?:s|m|ment|mented|mentations?)?|anno(?:t|tated|tations?)?|gt|groundtruth"
)
_WEAK_MASK_WORD = re.compile(r"labels?|labelmaps?|lbl|rois?|overlays?|contours?|outlines?|superpixels|truth")
"""These also occur in the names of ordinary images, so they count only next to the image that they annotate."""

_IMAGE_WORD = re.compile(r"images?|imgs?|raw|orig(?:inal)?|ground")
_ANY_MASK_WORD = re.compile(f"{_MASK_WORD.pattern}|{_WEAK_MASK_WORD.pattern}")
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+|[^\W\d_]+")

_EXCLUDE = 'skip them with task.exclude, such as ["*_mask*", "masks"], or keep them with [] or ["!*_mask*"]'


@dataclasses.dataclass(frozen=True, slots=True)
class _Header:
    frames: Sequence[int]
    pixels: int
    is_high_depth: bool
    is_truncated: bool = False
    is_binary: bool = False
    is_segmentation: bool = False


def check_names(names: Sequence[str], labels: Sequence[int], classes: Sequence[str]) -> bool:
    """Refuse masks that are next to their images, report other files with such names, and return whether any exist.

    Args:
        names: Relative paths of the images, with ``/`` between folders.
        labels: The class of each image.
        classes: A word of a class name, as in ``with_mask``, is expected in the names of ordinary images.
    """
    if not any(_ANY_MASK_WORD.search(name.lower()) for name in names):
        return False
    words = {name: _words(name.rpartition(".")[0] or name) for name in names}
    marks = {name: {word for word in words[name] if _ANY_MASK_WORD.fullmatch(word)} for name in words}
    # A weak word in every name, as in a folder of ROI crops, marks nothing.
    common_words = set(filter(_WEAK_MASK_WORD.fullmatch, set.intersection(*marks.values())))
    expected = common_words.union(*map(_words, classes))
    originals = {_subject(words[name]) for name in words if marks[name] <= common_words}
    masks = [
        name
        for name in names
        if any(map(_MASK_WORD.fullmatch, marks[name] - expected))
        or (marks[name] - expected and _subject(words[name]) in originals)
    ]
    # In another class, the same name with "mask" may be the same person wearing one.
    labelled = {
        (label, _subject(words[name])) for name, label in zip(names, labels, strict=True) if marks[name] <= common_words
    }
    suspects = set(masks)
    paired = [
        name
        for name, label in zip(names, labels, strict=True)
        if name in suspects and (label, _subject(words[name])) in labelled
    ]
    if masks:
        finding = f"{len(masks):,} of {len(names):,} images are named like masks or annotations"
        _report_masks(finding, (paired or masks)[0], is_proven=bool(paired))
    return bool(masks)


def check_folders(directory: Path, found: folders.ImageListing, *, inferred_classes: Sequence[str]) -> None:
    """Warn of unused files in a directory of class folders, and check for a mask folder that is treated as a class."""
    keys = {name: "".join(_words(name)) for name in inferred_classes}
    for name in (name for name, key in keys.items() if _ANY_MASK_WORD.fullmatch(key)):
        fix = "skip it with task.exclude, or list the classes in task.classes"
        finding = f"the folder {name} is treated as a class, but is named like a folder of masks"
        public = "a folder that is named like a folder of masks is treated as a class"
        if any(map(_IMAGE_WORD.fullmatch, keys.values())) or _annotates_others(found, inferred_classes.index(name)):
            data_warnings.refuse(finding, public=public, hint=fix, key="task.classes")
        elif not any(keys[name] in key for other, key in keys.items() if other != name):  # mask and no_mask
            data_warnings.warn(f"{finding}; {fix}", public=f"{public}; {fix}")
    if found.files and (number := found.skipped[folders.WITHOUT_CLASS]):
        fix = "move them into one, or name them in task.exclude"
        data_warnings.warn(
            f"{directory}: {number:,} image(s) outside the class folders are skipped; {fix}",
            public=f"images outside the class folders are skipped; {fix}",
        )
    for table in label_table.candidates(directory):
        if "label" in table.name.lower():
            fix = "is not used, because the classes are the folder names; set task.label_file to use it"
            data_warnings.warn(f"{table} {fix}", public=f"a table that is named like a label table {fix}")


def _annotates_others(found: folders.ImageListing, label: int) -> bool:
    """Whether a class has one file for each image of at least two other classes, and no others."""
    subjects = np.array(["/".join(_subject(_words(Path(name).stem))) for name in found.names])
    own, others = subjects[found.labels == label], subjects[found.labels != label]
    return len(np.unique(found.labels)) > 2 and sorted(own) == sorted(others)


def check_files(files: Sequence[Path], window: Window | None, *, frames: bool, masks: Container[Path]) -> bool:
    """Check a sample of the files for low contrast, unread frames and masks, and warn of unreadable ones.

    Args:
        files: A site's images.
        window: The run file's ``task.window``.
        frames: Whether to refuse files with several pages or frames.
        masks: The files that must not be segmentations or binary images among others.

    Returns:
        Whether the sample has a file with several pages or frames.
    """
    headers: dict[Path, _Header] = {}
    errors: list[TaskError] = []
    for path in itertools.islice(_spread(files), MAX_HEADERS):
        try:
            headers[path] = _header(path, _version(path))
        except TaskError as err:
            errors.append(err)
    multi_frame = [path for path, header in headers.items() if len(header.frames) > 1]
    if frames and multi_frame:
        refuse_frames(multi_frame[0])
    segmentations = [path for path, header in headers.items() if header.is_segmentation and path in masks]
    binary = [path for path, header in headers.items() if header.is_binary and path in masks]
    if 0 < len(segmentations) < len(headers):
        _report_masks("some images are DICOM segmentations, unlike the others", segmentations[0], is_proven=True)
    elif 0 < len(binary) < len(headers):  # scanned documents can have 1 bit too
        _report_masks("some images are 1-bit images, unlike the others", binary[0], is_proven=False)
    contrasts: dict[Path, _Contrast] = {}
    budget = MAX_DECODED_PIXELS
    for path in [path for path, header in headers.items() if header.is_high_depth][:MAX_DECODED]:
        middle = headers[path].frames[len(headers[path].frames) // 2]
        try:
            if budget > 0 and (contrast := _contrast(path, _version(path), middle, window)):
                contrasts[path] = contrast
        except TaskError as err:
            errors.append(err)
        budget -= headers[path].pixels
    _warn_of_contrast(contrasts, [path for path in contrasts if headers[path].is_truncated], window)
    for error in errors[:1]:  # the run fails when it reaches the file; `fl data check` would not reach it
        message = error.message_with_hint
        data_warnings.warn(message, public=error.public or "an image cannot be read")
    return bool(multi_frame)


def refuse_frames(path: Path) -> None:
    """Refuse a file that has several pages or frames although ``task.frames`` is not set."""
    data_warnings.refuse(
        f"{path} has several pages or frames",
        public="some image files have several pages or frames",
        hint='set task.frames to "all", "middle" or "first"',
        key="task.frames",
    )


def _report_masks(finding: str, example: object, *, is_proven: bool) -> None:
    message = f"{finding}, such as {example}, and count as examples"
    public = "some images look like masks or annotations, and count as examples"
    if is_proven:
        data_warnings.refuse(message, public=public, hint=_EXCLUDE, key="task.exclude")
    else:
        data_warnings.warn(f"{message}; {_EXCLUDE}", public=f"{public}; {_EXCLUDE}")


def _words(name: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(name)]


def _subject(words: Sequence[str]) -> tuple[str, ...]:
    """Return the words that the names of an image and of its mask have in common."""
    return tuple(word for word in words if not (_ANY_MASK_WORD.fullmatch(word) or _IMAGE_WORD.fullmatch(word)))


def _spread(files: Sequence[Path]) -> Iterator[Path]:
    """Reorder the files so that every prefix samples all formats and all parts of the list."""
    by_suffix: dict[str, list[Path]] = collections.defaultdict(list)
    for path in dict.fromkeys(files):
        suffix = path.suffix.lower()
        by_suffix[suffix if suffix in decoding.SUFFIXES else ""].append(path)
    # Multiples of the golden ratio are spread evenly, and do not resonate with patterns such as image, mask, image.
    orders = [
        map(paths.__getitem__, np.argsort(np.arange(len(paths)) * 0.6180339887498949 % 1))
        for paths in by_suffix.values()
    ]
    return (path for one_per_order in itertools.zip_longest(*orders) for path in one_per_order if path is not None)


def _version(path: Path) -> tuple[int, int]:
    """Return a cache key that changes with the file; data is listed in every round and may have been replaced."""
    with decoding.reading(path):
        status = path.stat()
    return status.st_ctime_ns, status.st_size


@functools.lru_cache(maxsize=1 << 16)
def _header(path: Path, version: tuple[int, int]) -> _Header:
    from PIL import Image

    with decoding.reading(path):
        if dicom.is_dicom(path):
            data = dicom.read_header(path)
            frames, bits = range(dicom.count_frames(data)), int(data.get("BitsAllocated") or 8)
            return _Header(frames, data.Rows * data.Columns, bits > 8, is_segmentation=data.get("Modality") == "SEG")
        with Image.open(path) as image:
            return _Header(
                decoding.list_frames(path) if getattr(image, "is_animated", False) else (0,),
                image.width * image.height,
                high_bit_depth.is_high_depth(image, path),
                high_bit_depth.is_truncated(image, path),
                image.mode == "1",
            )


@dataclasses.dataclass(frozen=True, slots=True)
class _Contrast:
    lowest: float
    highest: float
    fraction: float
    """How much of the range from black to white the image covers."""
    has_window: bool
    is_ct: bool


@functools.lru_cache(maxsize=1 << 16)
def _contrast(path: Path, version: tuple[int, int], frame: int, window: Window | None) -> _Contrast | None:
    """Measure the contrast of one frame; return ``None`` if it is blank."""
    with decoding.open_frame(path, frame, use_own_window=window is None) as image:
        if isinstance(image, Raster):
            raster = image
        else:  # truncated to 8 bits, and no window applies
            raster, window = Raster(values_HWC=np.asarray(image.convert("RGB")), default_window=(0, 255)), None
    low, high = raster.bounds(window, path)
    values = raster.measured()
    distinct = np.unique(values[:: len(values) >> 18 | 1])
    if len(distinct) < 2:
        return None
    has_window = window is not None or raster.has_own_window
    # Without outliers, because a hot pixel or a burnt-in label at the top of the range would hide the problem.
    outliers = 0 if has_window or len(distinct) < 3 else 1 + len(distinct) // 100
    ends = distinct[[outliers, -1 - outliers]].astype(np.float64).clip(low, high)
    return _Contrast(
        float(distinct[0]), float(distinct[-1]), (ends[1] - ends[0]) / (high - low), has_window, raster.is_ct
    )


def _warn_of_contrast(contrasts: dict[Path, _Contrast], truncated: Sequence[Path], window: Window | None) -> None:
    def warn(paths: Sequence[Path], finding: str, fix: str) -> None:
        for path in paths[:1]:
            found = contrasts[path]
            example = f"such as {path} with values from {found.lowest:g} to {found.highest:g}"
            data_warnings.warn(f"{finding}, {example}; {fix}", public=f"{finding}; {fix}")

    unwindowed = {path: found for path, found in contrasts.items() if not found.has_window}
    narrow = [path for path, found in unwindowed.items() if found.fraction <= NARROW_WITHOUT_WINDOW]
    warn(
        [path for path, found in unwindowed.items() if found.is_ct],
        "some CT images have no window, so soft tissue has almost no contrast",
        "set task.window in Hounsfield units: [0, 80] for brain, [-160, 240] for abdomen, [-1350, 150] for lungs",
    )
    warn(
        [path for path in narrow if not contrasts[path].is_ct and path not in truncated],
        "some images use only a small part of their value range, so they have little contrast",
        'set task.window, such as [0, 4095] for 12-bit data, or "auto" to scale each image by its own range',
    )
    warn(
        [path for path in narrow if path in truncated],
        "some 16-bit colour images have little contrast, and only their high 8 bits can be read",
        "save them as PNG or as interleaved RGB TIFF, and set task.window",
    )
    # A single slice at the edge of a volume may well be almost empty, so a window is judged by the majority.
    windowed = [path for path in contrasts if path not in unwindowed]
    flat = [path for path in windowed if contrasts[path].fraction <= NARROW_WITH_WINDOW]
    if 2 * len(flat) > len(windowed):
        window_source = "their own window" if window is None else "task.window"
        warn(
            flat,
            f"most images have almost no contrast within {window_source}",
            'set task.window to their range, or to "auto"',
        )
