"""Hashes vectors, and reassembles masked vectors that arrive in chunks.

A digest is that of the vector's little-endian bytes, with the session's algorithm; the model's is that of its float32
vector.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.secagg.errors import VectorError
from fl.secagg.profiles import Vector
from fl.secagg.vector_file import VectorFile
from fl.system.files.digests import Algorithm, content_digest
from fl.system.files.hashes import raw_digest

Pieces = npt.NDArray[Any] | Iterable[bytes | memoryview]


def vector_digest(vector: npt.NDArray[Any] | VectorFile, *, algorithm: Algorithm = "sha256") -> bytes:
    """Return the 32-byte digest of a vector's little-endian bytes."""
    if isinstance(vector, VectorFile):
        return raw_digest(vector.digest_with(algorithm))
    little = np.ascontiguousarray(vector, dtype=vector.dtype.newbyteorder("<"))
    return raw_digest(content_digest(little.reshape(-1).view(np.uint8).data, algorithm))


def gather(pieces: Pieces, length: int, dtype: np.dtype[Any], buffer: Vector | None) -> Vector:
    """Return a vector that arrived whole or in chunks.

    Args:
        pieces: An array of the right type, which is returned unchanged, or its bytes in arbitrary chunks.
        length: The expected number of elements.
        dtype: Their expected type.
        buffer: The buffer for reassembly; allocated if ``None``.

    Raises:
        VectorError: If the length or type is wrong.
    """
    if isinstance(pieces, np.ndarray):
        if pieces.shape != (length,) or pieces.dtype.newbyteorder("<") != dtype:
            raise VectorError(f"a masked vector of {pieces.size} {pieces.dtype}, {length} {dtype} were expected")
        return np.ascontiguousarray(pieces)
    vector: Vector = np.empty(length, dtype) if buffer is None else buffer
    into = vector.view(np.uint8).data
    position = 0
    for piece in pieces:
        view = memoryview(piece).cast("B")
        if position + len(view) > len(into):
            raise VectorError(f"a masked vector of more than {len(into)} bytes")
        into[position : position + len(view)] = view
        position += len(view)
    if position != len(into):
        raise VectorError(f"a masked vector of {position} bytes, {len(into)} were expected")
    return vector
