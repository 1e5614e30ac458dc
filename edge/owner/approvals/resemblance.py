"""Measures how much of one study's code recurs in another's, so that a small edit does not hide a rejection.

Code is compared as the set of its shingles, which are runs of ``SHINGLE_TOKENS`` tokens. Comments, layout, order, file
names and the names of variables do not count. The resemblance is the share of the smaller set that the other contains,
so padding does not lower it. Time is linear in the code's size, and a file that several studies share is read once.
This recognises edits, but not a deliberate rewrite.
"""

from __future__ import annotations

import hashlib
import keyword
import re
import zlib
from collections.abc import Collection, Mapping

import numpy as np
import numpy.typing as npt

SHINGLE_TOKENS = 8
THRESHOLD = 0.6
"""The share from which code counts as resembling."""

SOURCE = re.compile(r"\.(py[iwx]?|pth|ipynb|(ba)?sh|r|jl|js|sql|c|cc|cpp|cu|h|hpp|jinja2?|j2)$", re.IGNORECASE)
_TOKEN = re.compile(r"#[^\n]*|[.\"]?\w+|\S")
_KEYWORDS = frozenset(keyword.kwlist)
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)

Hashes = npt.NDArray[np.uint64]


class Comparison:
    """Compares one study's files with those of any number of others."""

    def __init__(self, files: Mapping[str, bytes]) -> None:
        shingles = [_shingles(content) for path, content in files.items() if SOURCE.search(path)]
        self._own = _union(shingles)
        self._by_digest: dict[bytes, tuple[int, Hashes]] = {}
        """For each file, the number of its shingles and the shared ones."""

    def share(self, files: Mapping[str, bytes], main_paths: Collection[str] = ()) -> float:
        """Return the resemblance, from 0 to 1. A main file also counts alone, because its libraries can be replaced."""
        compared = {path: self._compare(content) for path, content in files.items() if SOURCE.search(path)}
        groups = [list(compared.values())]
        groups += [[compared[path]] for path in main_paths if path in compared]
        return max(map(self._share_of, groups))

    def _share_of(self, files: list[tuple[int, Hashes]]) -> float:
        num_shared = len(_union([shared for _, shared in files]))
        num_unshared = sum(size - len(shared) for size, shared in files)
        smaller_size = min(len(self._own), num_shared + num_unshared)
        return num_shared / smaller_size if smaller_size else 0.0

    def _compare(self, content: bytes) -> tuple[int, Hashes]:
        digest = hashlib.sha256(content).digest()
        if digest not in self._by_digest:
            shingles = _shingles(content)
            self._by_digest[digest] = len(shingles), self._shared(shingles)
        return self._by_digest[digest]

    def _shared(self, shingles: Hashes) -> Hashes:
        """Binary search, because ``np.isin`` would sort the whole study again for each small file."""
        first = np.searchsorted(self._own, shingles, side="left")
        end = np.searchsorted(self._own, shingles, side="right")
        return shingles[first < end]


def _union(parts: list[Hashes]) -> Hashes:
    return np.unique(np.concatenate([np.empty(0, np.uint64), *parts]))


def _shingles(content: bytes) -> Hashes:
    """Return the sorted hashes of a file's shingles. A shorter file is one shingle."""
    text = content.decode(errors="replace").replace("\r", "\n").replace("'", '"')
    tokens = (match[0] for match in _TOKEN.finditer(text) if not match[0].startswith("#"))
    codes = np.fromiter(map(_code_of, tokens), np.uint64)
    length = min(SHINGLE_TOKENS, len(codes))
    if not length:
        return codes
    hashes = np.zeros(len(codes) - length + 1, np.uint64)
    for offset in range(length):
        hashes = hashes * _MULTIPLIER + codes[offset : offset + len(hashes)]
    return np.unique(hashes)


def _code_of(token: str) -> int:
    """All variables have one code. An attribute or a string's first word starts with its dot or quote."""
    is_variable = token.isidentifier() and token not in _KEYWORDS
    return 1 if is_variable else zlib.crc32(token.encode())
