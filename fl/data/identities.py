"""What identifies an example for the train/evaluation split: a 64-bit hash that does not depend on its position.

These hashes are part of the split method ``hash``: changing how one is computed moves examples between the training
and evaluation sets of existing models, so it needs a new method name.

Shape letters: N examples.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import os
import re
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from fl.config import to_dict
from fl.config.fields import default_of

U64 = npt.NDArray[np.uint64]

COPIES = 5
"""How many examples with the same content count as copies of one record, and therefore end up in the same set."""

NON_READER_OPTIONS = frozenset({"path", "centre", "base", "scale", "shares", "target_mean", "target_std"})
"""Options of the built-in tasks that may change in a warm start, and do not affect which values a site reads."""

CHUNK_BYTES = 16 << 10
"""A file is identified by its size and three chunks of this length: its start, middle and end."""

_WHOLE_NUMBER = re.compile(r"0*([0-9]+)(?:\.0*)?")


@dataclasses.dataclass(frozen=True, slots=True)
class Examples:
    """Each example's identity, and hashes by which it is recognised under another identity."""

    identities_N: U64
    contents: Sequence[U64]
    """One or two hashes of each example: of its inputs if it has an identifier, and otherwise of each half of them."""
    reading: str = ""
    """The run file's settings that affect either hash, or which examples there are."""


@dataclasses.dataclass(frozen=True, slots=True)
class Identities:
    """The identity of each of a site's examples; examples with equal hashes end up in the same set."""

    hashes_N: U64

    kind: Literal["stable", "content", "position"]
    """Their source: a permanent identifier, the content (which a correction changes), or a running number."""

    recognise: Callable[[], tuple[Sequence[U64], str]] | None = None
    """Returns ``contents`` and ``reading`` of ``Examples``. A custom task has none."""

    def examples(self) -> Examples:
        """Return the examples, with their identities as their content if that is not known."""
        return Examples(self.hashes_N, *(self.recognise() if self.recognise else ([self.hashes_N], "")))


def of_keys(keys: npt.NDArray[Any] | Sequence[Any]) -> Identities:
    """Compute identities from identifiers, such as patient numbers.

    Letter case, surrounding space and leading zeros are ignored, because spreadsheets change them.
    """
    distinct, places = np.unique(np.asarray(keys), return_inverse=True)
    texts = (unicodedata.normalize("NFKC", str(key)).strip().casefold() for key in distinct.tolist())
    hashes = hash_texts(
        integer_match[1] if (integer_match := _WHOLE_NUMBER.fullmatch(text)) else text for text in texts
    )
    return Identities(hashes[places], "stable")


def of_content(
    inputs_N: U64, labels_N: npt.NDArray[Any], *, private: object = None, copies: int = COPIES
) -> Identities:
    """Compute identities of examples that have no identifier.

    The label is left out, so that a corrected label does not move its example. Up to ``copies`` examples with the same
    inputs and label share an identity, and each further ``copies`` get a new one. Otherwise a table of a few yes/no
    columns would have a handful of identities, and no representative evaluation set.

    Args:
        inputs_N: A hash of each example's inputs.
        labels_N: Its class number.
        private: Under differential privacy, the task. The sizes of both sets are released then, so they must not depend
            on the records: every copy gets its own identity, and other options for reading the data give an independent
            split. Otherwise the centre could vary one option, and see whether it applied to any record.
        copies: How many identical examples share one identity.
    """
    if private:
        inputs_N, copies = combine(inputs_N, hash_texts([_reading_options(private)])), 1
    elif not is_repeated(inputs_N, copies):
        return Identities(inputs_N, "content")
    labelled_N = combine(inputs_N, labels_N.astype(np.uint64))
    order = np.argsort(labelled_N)
    occurrence_N = np.empty(len(order), np.int64)
    occurrence_N[order] = np.arange(len(order)) - np.searchsorted(labelled_N[order], labelled_N[order])
    block_N = (occurrence_N // copies).astype(np.uint64)
    own_N = combine(labelled_N, block_N)
    return Identities(own_N if private else np.where(block_N == 0, inputs_N, own_N), "content")


def _reading_options(task: Any) -> str:
    """Serialise the options that differ from their defaults, so that adding an option to a task moves no example."""
    task_options = to_dict(task)
    defaults = {field.name: default_of(field) for field in dataclasses.fields(task)}
    names = (name for name in task_options if name not in NON_READER_OPTIONS and getattr(task, name) != defaults[name])
    return json.dumps({name: task_options[name] for name in names}, sort_keys=True, default=str)


def is_repeated(hashes_N: U64, copies: int) -> bool:
    """Whether any hash occurs more than ``copies`` times."""
    ordered = np.sort(hashes_N)
    return len(ordered) > copies and bool((ordered[copies:] == ordered[:-copies]).any())


def hash_texts(texts: Iterable[str]) -> U64:
    """Hash each string."""
    digests = (hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest() for text in texts)
    return np.frombuffer(b"".join(digests), "<u8").astype(np.uint64)


def hash_columns(columns: Iterable[npt.NDArray[Any]], rows: int) -> U64:
    """Hash each row of numeric columns, as float32, so that the hash is the same in every file format."""
    hashes_N = np.full(rows, hash_texts([""])[0], np.uint64)
    for values in columns:
        with np.errstate(over="ignore"):
            rounded = values.astype(np.float32)
        rounded += 0  # -0.0 becomes 0.0
        rounded[np.isnan(rounded)] = np.nan  # one bit pattern for every NaN
        hashes_N ^= rounded.view(np.uint32)
        hashes_N *= np.uint64(0x9E3779B97F4A7C15)
        hashes_N ^= hashes_N >> np.uint64(32)
    return combine(hashes_N, np.zeros(1, np.uint64))


def hash_files(files: Iterable[Path], *, only_end: bool = False) -> U64:
    """Hash each file's content, whatever its name; an unreadable file is reported later, when it is decoded.

    With ``only_end``, the hash of a large file ignores its header, which may name a patient.
    """

    def digest(file: Path) -> int:
        try:
            status = os.stat(file)
            return _hash_file(str(file), status.st_size, only_end, status.st_mtime_ns, status.st_ino)
        except OSError:
            return 0

    return np.fromiter(map(digest, files), np.uint64)


def combine(first_N: U64, second_N: U64) -> U64:
    """Mix two hashes with the finaliser of SplitMix64 (Steele et al. 2014). Not cryptographic."""
    mixed: U64 = first_N + (second_N + np.uint64(1)) * np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return mixed ^ (mixed >> np.uint64(31))


def keyed(hashes_N: U64, secret: int) -> U64:
    """Rehash with keyed BLAKE2b, so that nobody without the key can predict which set an example is in."""
    key = hashlib.sha256(str(secret).encode()).digest()
    digests = (
        hashlib.blake2b(content_hash.to_bytes(8), digest_size=8, key=key).digest() for content_hash in hashes_N.tolist()
    )
    return np.frombuffer(b"".join(digests), "<u8").astype(np.uint64)


@functools.lru_cache(maxsize=1 << 17)
def _hash_file(path: str, size_bytes: int, only_end: bool, *_version: int) -> int:
    digest = hashlib.blake2b(b"" if only_end else str(size_bytes).encode(), digest_size=8)
    with open(path, "rb", buffering=0) as file:
        if only_end:
            file.seek(max(0, size_bytes - CHUNK_BYTES))
            digest.update(file.read())
        elif size_bytes <= 3 * CHUNK_BYTES:
            digest.update(file.read())
        else:
            for start in (0, size_bytes // 2, size_bytes - CHUNK_BYTES):
                file.seek(start)
                digest.update(file.read(CHUNK_BYTES))
    return int.from_bytes(digest.digest())
