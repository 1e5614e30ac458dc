"""Stores a Flower app's model as a safetensors file in which every array keeps its exact values and dtype.

An array that safetensors cannot represent, such as a complex one or a serialised tree ensemble, is stored as its
serialised bytes (``U8``). The metadata key ``SERIALISED`` maps the name of each such array to Flower's ``stype``.
"""

from __future__ import annotations

import hashlib
import io
import json
import math
import struct
import warnings
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord

from fl.system.files import write_atomic

SERIALISED = "flwr.serialised"
METADATA = "__metadata__"
"""The one name that safetensors reserves. An array of this name gets another underscore."""
NUMPY = "numpy.ndarray"
DTYPES = {"|b1": "BOOL", "|u1": "U8", "|i1": "I8"} | {
    f"<{kind}{size}": f"{kind.upper()}{8 * size}" for kind in "uif" for size in (2, 4, 8)
}


class AppModel:
    """The arrays of a record at the time of this call; the app may change the record afterwards.

    Attributes:
        names: The arrays' names, in the app's order.
        num_parameters: The total number of elements, with one per byte of a serialised array.
    """

    def __init__(self, record: ArrayRecord) -> None:
        tensors, serialised = {}, {}
        for name, array in record.items():
            if not array.data:
                continue  # the placeholder of empty legacy parameters
            key = f"_{name}" if name == METADATA else name
            if (tensor := _decode(array)) is None:
                serialised[key], tensor = array.stype, np.frombuffer(array.data, np.uint8)
            tensors[key] = tensor
        self.names = tuple(tensors)
        self.num_parameters = sum(tensor.size for tensor in tensors.values())
        # The widest dtypes come first, so that each array is aligned.
        self._tensors = dict(sorted(tensors.items(), key=lambda item: -item[1].itemsize))
        self._metadata = {METADATA: {SERIALISED: json.dumps(serialised)}} if serialised else {}

    def names_with_nan(self) -> list[str]:
        """Return the names of the arrays that contain NaN. Infinity can be intended, as in an attention mask."""
        floating = (name for name in self.names if self._tensors[name].dtype.kind == "f")
        return [name for name in floating if np.isnan(self._tensors[name]).any()]

    def digest(self) -> str:
        """Return the SHA-256 of the model's file, without writing it."""
        digest = hashlib.sha256()
        for piece in self._pieces():
            digest.update(piece)
        return digest.hexdigest()

    def write(self, path: Path, *, durable: bool) -> None:
        """Write the file atomically.

        Raises:
            StorageError: If the disk is full or the write fails.
        """
        write_atomic(path, b"".join(self._pieces()), sync=durable)

    def _pieces(self) -> list[memoryview]:
        entries, start = {}, 0
        for name, tensor in self._tensors.items():
            offsets = [start, start := start + tensor.nbytes]
            entries[name] = {"dtype": DTYPES[tensor.dtype.str], "shape": tensor.shape, "data_offsets": offsets}
        header = json.dumps(self._metadata | {name: entries[name] for name in self.names}, separators=(",", ":"))
        header += " " * (-len(header) % 8)
        data = (tensor.reshape(-1).view(np.uint8).data for tensor in self._tensors.values())
        return [memoryview(struct.pack("<Q", len(header)) + header.encode()), *data]


def _decode(array: Array) -> np.ndarray | None:
    """Return a view of an array in NumPy's format; ``None`` if it is in another format, or of another dtype."""
    if array.stype != NUMPY:
        return None
    file = io.BytesIO(array.data)
    readers = {(1, 0): np.lib.format.read_array_header_1_0, (2, 0): np.lib.format.read_array_header_2_0}
    try:
        with warnings.catch_warnings(action="ignore"):
            shape, is_fortran, dtype = readers[np.lib.format.read_magic(file)](file)
        if dtype.str not in DTYPES or math.prod(shape) * dtype.itemsize != len(array.data) - file.tell():
            return None
        flat = np.frombuffer(array.data, dtype, offset=file.tell())
        return np.asarray(flat.reshape(shape, order="F" if is_fortran else "C"), order="C")
    except Exception:  # the bytes may come from a site, and NumPy's parser raises many kinds of errors
        return None
