"""Notices changes in place of the examples that a dataset holds, beyond the few objects that a snapshot visits.

Only a rare class may be augmented, and it may be stored at the end of a list. So all examples count, up to limits
beyond which they are sampled evenly.
"""

from __future__ import annotations

import math
import sys
import zlib
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import numpy as np
import torch

from fl.tasks.user_code.snapshots import arrays, parts

MAX_EXAMPLES = 10_000
"""For each container."""
MAX_BYTES = 16 << 20

_MAX_DEPTH, _MAX_FIELDS = 3, 32
_MAX_WHOLE_BYTES = 1 << 18
_MAX_SAMPLE_ITEMS = 1 << 16
"""Of a larger array. Each may cost a page of a mapped file."""


def is_image(value: object) -> bool:
    """Return whether a value is an image of Pillow, without importing that."""
    return (module := sys.modules.get("PIL.Image")) is not None and isinstance(value, module.Image)


def is_stored(value: object) -> bool:
    """Return whether a value is an array or an image that can change in place."""
    return isinstance(value, torch.Tensor) or is_image(value) or (type(value) is np.ndarray and value.flags.writeable)


def inside(container: Collection[object], depth: int = _MAX_DEPTH) -> Iterator[object]:
    """Yield the arrays and images in the items of a container."""
    items = list(container.values() if isinstance(container, dict) else container)
    for item in items[:: math.ceil(len(items) / MAX_EXAMPLES) or 1]:
        if is_stored(item):
            yield item
        elif depth and type(item) not in parts.SCALARS and not callable(item):
            contents = item if isinstance(item, list | tuple | dict) else getattr(item, "__dict__", {})
            if len(contents) <= _MAX_FIELDS or is_stored(next(iter(contents))):  # not the tokens of a text
                yield from inside(contents, depth - 1)


class StoredExamples(parts.Watched):
    """The contents of arrays and images."""

    def __init__(self, stored: Iterable[Any]) -> None:
        unique = list({id(value): value for value in stored}.values())
        self._tensors = [value for value in unique if isinstance(value, torch.Tensor)]
        views = [view for view in map(_view_of, unique) if view is not None]
        self._step = math.ceil(sum(map(_num_bytes, views)) / MAX_BYTES) or 1
        is_large = [not is_image(view) and view.nbytes > _MAX_WHOLE_BYTES for view in views]
        self._sampled = [view for view, large in zip(views, is_large, strict=True) if large]
        self._whole = [view for view, large in zip(views, is_large, strict=True) if not large]
        self._whole = self._whole[:: math.ceil(sum(map(_num_bytes, self._whole)) / MAX_BYTES) | 1]
        super().__init__("data", self._checksum)

    def _checksum(self) -> tuple[int, int]:
        checksum = 0
        for view in self._whole:
            checksum = zlib.crc32(view.tobytes(), checksum)
        for view in self._sampled:
            size = min(view.size // self._step + 1, _MAX_SAMPLE_ITEMS)
            checksum = zlib.crc32(arrays.sampled_bytes(view, size), checksum)
        return sum(map(arrays.version_of, self._tensors)), checksum


def _view_of(value: Any) -> Any:
    """Return an object with ``tobytes``. A write through ``Tensor.numpy`` does not change a tensor's version."""
    if not isinstance(value, torch.Tensor):
        return value
    try:
        return value.detach().numpy()
    except (TypeError, RuntimeError):  # on a GPU, sparse, or of a type that NumPy lacks
        return None


def _num_bytes(view: Any) -> int:
    return int(view.width * view.height * len(view.getbands()) if is_image(view) else view.nbytes)
