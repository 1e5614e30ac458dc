"""Computes the keyed digest of each cell, in a form that saving the file again does not change.

Texts are hashed with keyed BLAKE2b. Numbers, of which a table can have many millions, are each encrypted as one AES
block, which is a pseudorandom function that needs no Python loop.

Shape letters: N rows, D distinct values.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from fl.arrays import F64
from fl.data.tables import words
from fl.data.tables.batches import Batch
from fl.data.versions import spellings
from fl.data.versions.digests import U32, TableDigests

_MISSING = ("", "na", "n/a", "#n/a", "nan", "nat", "null", "<na>", "\\n", ".")
"""What programs write for a missing value. Other words, such as "unknown" and "none", can be distinct categories."""
_NUMBER = r"^[-+]?(?:\d{1,15}(?:[.,]\d*)?|[.,]\d+)(?:e[-+]?\d{1,2})?$"
"""A longer integer stays a text, because float64 would round it."""
_MIDNIGHT = r"[ t]00:00:00(?:\.0+)?$"


def digest_table(batches: Iterable[Batch], key: bytes, id_column: str | None) -> TableDigests | None:
    """Digest a table; ``None`` if it is empty or lacks the ID column, because no request can then use it."""
    hasher = _Hasher(key)
    id_column = id_column and words.normalise(id_column)
    parts: dict[str, list[U32]] = {}
    lengths: dict[str, list[npt.NDArray[np.uint8]]] = {}
    first_numbers: dict[str, float] = {}
    non_counters = set[str]()
    num_rows = 0
    for batch in batches:
        hashed = {name: hasher.cells(values) for name, values in _by_normal_name(batch).items()}
        if id_column and id_column not in hashed:
            return None
        is_record_N = np.any([cells_N != hasher.missing for cells_N, _, _ in hashed.values()], axis=0)
        positions_N = num_rows + np.arange(is_record_N.sum())
        if not len(positions_N):
            continue
        num_rows += len(positions_N)
        for name, (cells_N, numbers_N, lengths_N) in hashed.items():
            parts.setdefault(name, []).append(cells_N[is_record_N])
            lengths.setdefault(name, []).append(lengths_N[is_record_N])
            offsets_N = numbers_N[is_record_N] - positions_N
            if (offsets_N != first_numbers.setdefault(name, offsets_N[0])).any():
                non_counters.add(name)
    if not num_rows:
        return None
    columns = {name: np.concatenate(parts.pop(name)) for name in list(parts)}
    num_people = 1 + int(np.count_nonzero(np.diff(np.sort(columns[id_column])))) if id_column else num_rows
    counters = sorted(columns.keys() - non_counters)
    ids_N = columns[id_column] if id_column else None
    spelled: dict[str, Mapping[str, int]] = {}
    for name, cells_N in columns.items():
        spelled |= spellings.of_column(name, cells_N, np.concatenate(lengths.pop(name)), ids_N)
    return TableDigests(
        columns=columns, id_column=id_column, num_people=num_people, counters=counters, spellings=spelled
    )


def _by_normal_name(batch: Batch) -> dict[str, Any]:
    columns: dict[str, Any] = {}
    for written in sorted(batch.copied):
        name = words.normalise(written)
        while name in columns:  # a table may have both Age and age
            name += "'"
        columns[name] = batch.copied[written]
    return columns


class _Hasher:
    def __init__(self, key: bytes) -> None:
        self._text_key = hashlib.blake2b(key=key, person=b"texts", digest_size=32).digest()
        number_key = hashlib.blake2b(key=key, person=b"numbers", digest_size=32).digest()
        self._cipher = Cipher(algorithms.AES(number_key), modes.ECB()).encryptor()  # noqa: S305  # equal cells match
        self.missing = self._texts([""])[0]

    def cells(self, values: Any) -> tuple[U32, F64, npt.NDArray[np.uint8]]:
        """Return the digests of a column's cells, their numbers (NaN for other values), and their texts' lengths."""
        import pyarrow as pa
        from pyarrow import compute

        encoded = _as_strings(values).fill_null("").dictionary_encode()
        texts = compute.utf8_lower(compute.utf8_trim(encoded.dictionary, " \t\r\n\u00a0\"'"))
        lengths_D = compute.utf8_length(texts).to_numpy().astype(np.uint8)
        texts = compute.if_else(compute.is_in(texts, value_set=pa.array(_MISSING)), "", texts)
        for word, digit in (("true", "1"), ("false", "0")):
            texts = compute.if_else(compute.equal(texts, word), digit, texts)
        is_number = compute.match_substring_regex(texts, _NUMBER)
        is_number_D = is_number.to_numpy(zero_copy_only=False)
        numbers_D = np.full(len(texts), np.nan)
        numbers_D[is_number_D] = compute.replace_substring(texts.filter(is_number), ",", ".").cast(pa.float64())
        others = compute.replace_substring_regex(texts.filter(compute.invert(is_number)), _MIDNIGHT, "")
        digests_D = np.empty(len(texts), np.uint32)
        digests_D[is_number_D] = self._numbers(numbers_D[is_number_D])
        digests_D[~is_number_D] = self._texts(others.to_pylist())
        places_N = encoded.indices.to_numpy()
        return digests_D[places_N], numbers_D[places_N], lengths_D[places_N]

    def _numbers(self, numbers_D: F64) -> U32:
        # Programs write 15 to 17 digits. Rounding only the fraction keeps the cents of a large amount.
        fractions_D, integers_D = np.modf(numbers_D)
        is_large_D = np.abs(integers_D) >= 1 << 13
        with np.errstate(over="ignore"):
            rounded_D = np.where(is_large_D, integers_D + np.rint(fractions_D * 1024) / 1024, numbers_D.astype("f4"))
        blocks = np.zeros((len(numbers_D), 2), "<f8")
        blocks[:, 0] += rounded_D  # -0.0 becomes 0.0
        return np.frombuffer(self._cipher.update(blocks.tobytes()), "<u4")[::4]

    def _texts(self, texts: Iterable[str]) -> U32:
        encoded = (words.normalise(text).encode() for text in texts)
        digests = (hashlib.blake2b(text, key=self._text_key, digest_size=4).digest() for text in encoded)
        return np.frombuffer(b"".join(digests), "<u4")


def _as_strings(values: Any) -> Any:
    import pyarrow as pa

    if not isinstance(values, list):
        try:
            return values.cast(pa.string())
        except pa.ArrowException:  # lists, structures and bytes
            values = values.to_pylist()
    return pa.array([words.as_text(value) for value in values], pa.string())
