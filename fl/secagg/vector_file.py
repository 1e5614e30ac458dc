"""A masked vector in a file, so that neither its site nor the server has to hold it in memory."""

from __future__ import annotations

import dataclasses
import errno
import io
from collections.abc import Iterable, Iterator
from pathlib import Path

from fl.secagg.profiles import Vector
from fl.system.files import digests
from fl.system.files.file_errors import writing
from fl.system.files.hashes import algorithm_of

CHUNK_BYTES = 1 << 20
"""Read at a time; small enough to stay in the CPU cache until it is added."""


@dataclasses.dataclass(frozen=True, slots=True)
class VectorFile:
    """The little-endian bytes of a masked vector.

    Attributes:
        path: The file.
        digest: As ``file_digest`` returns it, computed by the process that wrote the file: the task, or the gateway.
    """

    path: Path
    digest: str

    @classmethod
    def write(cls, path: Path, chunks: Iterable[Vector], algorithm: digests.Algorithm) -> VectorFile:
        """Write and hash the chunks in one pass; raises ``StorageError``."""
        hasher = digests.DIGESTS[algorithm]()
        with writing(path), path.open("wb") as file:
            for chunk in chunks:
                content = chunk.data.cast("B")
                hasher.update(content)
                file.write(content)
        return cls(path, hasher.hexdigest())

    def digest_with(self, algorithm: digests.Algorithm) -> str:
        """Return the file's digest with an algorithm. The file is read only if it was hashed with another."""
        if algorithm_of(self.digest) == algorithm:
            return self.digest
        return digests.file_digest(self.path, algorithm)

    def __iter__(self) -> Iterator[bytes]:
        with self.path.open("rb", buffering=0) as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk


def read_into(file: io.BufferedIOBase, vector: Vector) -> Vector:
    """Fill a vector from a file, and return it; raises ``OSError`` if the file ends before."""
    if file.readinto(vector.data.cast("B")) != vector.nbytes:
        raise OSError(errno.EIO, "the file of a masked vector became shorter while it was read")
    return vector
