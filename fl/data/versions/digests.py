"""The digests of one version of a dataset, and their file: a line of JSON, followed by each column's digests.

Each cell has its own digest, so that versions with different columns can be compared. With 32 bits, a corrected value
goes unnoticed once in four billion times. Two IDs with the same digest count as one person, which errs towards a hold.

Shape letters: N rows.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import mmap
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fl.data.identities import U64, combine
from fl.data.versions.spellings import Spellings

FORMAT = 1
"""Covers the layout, and how a cell is normalised and hashed."""
CHUNK_ROWS = 1 << 16

U32 = npt.NDArray[np.uint32]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TableDigests:
    """One table or sheet, with at least one row."""

    columns: Mapping[str, U32]
    """By normalised name."""
    id_column: str | None
    num_people: int
    """The number of rows, without an ID column."""
    counters: Sequence[str]
    """The columns that number the rows consecutively."""
    spellings: Spellings

    @property
    def num_rows(self) -> int:
        return len(next(iter(self.columns.values())))

    def rows(self, names: Sequence[str]) -> U64:
        """Return a digest of each row's cells in these columns."""
        rows_N = np.zeros(self.num_rows, np.uint64)
        for start in range(0, len(rows_N), CHUNK_ROWS):
            chunk = slice(start, start + CHUNK_ROWS)
            for name in names:
                rows_N[chunk] = combine(rows_N[chunk], self.columns[name][chunk].astype(np.uint64))
        return rows_N


def version_of(tables: Sequence[TableDigests]) -> str:
    """Return a name for the content, which does not depend on the order of tables, columns or rows."""
    digests = []
    for table in tables:
        names = sorted(table.columns)
        digest = hashlib.sha256(json.dumps([names, table.id_column, table.spellings], sort_keys=True).encode())
        digest.update(np.sort(table.rows(names)).data)
        digests.append(digest.digest())
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()[:32]


def encode(tables: Sequence[TableDigests], key: bytes) -> Iterator[bytes | memoryview]:
    """Yield the pieces of a version's file."""
    described = [
        {
            "columns": list(table.columns),
            "num_rows": table.num_rows,
            "id_column": table.id_column,
            "num_people": table.num_people,
            "counters": table.counters,
            "spellings": table.spellings,
        }
        for table in tables
    ]
    header = json.dumps({"format": FORMAT, "key": _key_id(key), "tables": described}).encode()
    yield header + b" " * (-(len(header) + 1) % 8) + b"\n"  # aligns the arrays
    for table in tables:
        for cells_N in table.columns.values():
            yield cells_N.astype("<u4", copy=False).data.cast("B")


def load(path: Path, key: bytes) -> list[TableDigests]:
    """Map a version's file into memory.

    Raises:
        OSError: If it is unreadable.
        ValueError: If it is damaged, or has another format or key.
    """
    with path.open("rb") as file:
        line = file.readline()
        content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    offset = len(line)
    tables = []
    try:
        header = json.loads(line)
        if (header["format"], header["key"]) != (FORMAT, _key_id(key)):
            raise ValueError("it has another format or key")
        for fields in header["tables"]:
            num_rows = fields.pop("num_rows")
            columns = {}
            for name in fields.pop("columns"):
                columns[name] = np.frombuffer(content, "<u4", num_rows, offset)
                offset += columns[name].nbytes
            tables.append(TableDigests(columns=columns, **fields))
    except (KeyError, TypeError, AttributeError) as err:
        raise ValueError("its header is damaged") from err
    return tables


def _key_id(key: bytes) -> str:
    return hashlib.blake2b(key=key, person=b"key id", digest_size=8).hexdigest()
