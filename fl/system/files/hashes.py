"""BLAKE3, and digests whose prefix names their algorithm. See ``docs/design/model-passes.md``."""

from __future__ import annotations

import re
from typing import Literal

Algorithm = Literal["sha256", "crc32", "blake3"]

FILE_DIGEST = re.compile(r"(?:blake3:)?[0-9a-f]{64}")
"""The name of a transferred file: its SHA-256 or, from link protocol 4, its BLAKE3."""

MIN_BLAKE3_BYTES = 4 << 20
"""A smaller model keeps SHA-256, which takes it a few milliseconds and which every release can verify."""


class Blake3:
    """BLAKE3 with 256 bits and hashlib's interface. Its digest has the prefix ``blake3:``."""

    def __init__(self) -> None:
        from blake3 import blake3  # an idle process does not need it

        self._hash = blake3()

    def update(self, data: memoryview | bytes, /) -> None:
        self._hash.update(data)

    def hexdigest(self) -> str:
        return f"blake3:{self._hash.hexdigest()}"


def algorithm_of(digest: str) -> Algorithm:
    """Return the algorithm that a digest's prefix names; SHA-256 has no prefix."""
    if digest.startswith("blake3:"):
        return "blake3"
    return "crc32" if digest.startswith("crc32:") else "sha256"


def raw_digest(digest: str) -> bytes:
    """Return a digest's bytes, without its prefix."""
    return bytes.fromhex(digest.rpartition(":")[2])
