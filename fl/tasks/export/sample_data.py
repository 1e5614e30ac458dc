"""Makes a second sample from the data with which a script is exported, so that the two exports can be compared.

Every other row is replaced by its neighbour, and every fraction shrinks a little. That changes means, quantiles,
counts and single records, but keeps the files' lengths, their order, and their valid labels. A file that cannot
be altered is left out, because what an export takes from it would be the same in both.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

_FACTOR = 0.97
_MIN_ROWS = 8
"""A shorter array or table is more likely a list of names or settings."""
_FRACTION = re.compile(rb"(?<![^,;\t \[\"-])\d+\.\d*[1-9]\d*(?=(?:[eE][-+]?\d+)?(?:[,;\t \]}\"\r]|$))")


def write_altered(source: Path, target: Path) -> bool:
    """Write the altered files of a directory. Return whether there is any."""
    is_altered = False
    target.mkdir()
    for path in sorted(source.iterdir()):
        copy = target / path.name
        alter = _ALTERATIONS.get(path.suffix.lower())
        if path.is_dir() and not path.is_symlink():
            is_altered |= write_altered(path, copy)
        elif alter and path.is_file() and _try(alter, path, copy):
            is_altered = True
        else:
            copy.unlink(missing_ok=True)
    return is_altered


def _try(alter: Callable[[Path, Path], bool], path: Path, copy: Path) -> bool:
    try:
        return alter(path, copy)
    except (ValueError, EOFError, ImportError):  # a pickle or a damaged file, which the script may not even read
        return False


def _neighbours(count: int) -> Any:
    return np.minimum(np.arange(count) | 1, count - 1)


def _altered(array: Any) -> Any:
    if not array.ndim or len(array) < _MIN_ROWS or array.dtype.kind not in "biuf":
        return array
    array = array[_neighbours(len(array))]
    return np.where(array == np.round(array), array, array * _FACTOR) if array.dtype.kind == "f" else array


def _alter_text(path: Path, copy: Path) -> bool:
    lines = path.read_bytes().rstrip(b"\r\n").split(b"\n")
    header = lines[:1] if path.suffix.lower() != ".jsonl" else []
    rows = lines[len(header) :]
    if len(rows) < _MIN_ROWS:
        return False
    rows = [_FRACTION.sub(lambda it: b"%.9f" % (float(it[0]) * _FACTOR), rows[at]) for at in _neighbours(len(rows))]
    copy.write_bytes(b"\n".join([*header, *rows, b""]))
    return True


def _alter_array(path: Path, copy: Path) -> bool:
    array = np.load(path, allow_pickle=False)
    altered = _altered(array)
    with copy.open("wb") as file:
        np.save(file, altered)
    return altered is not array


def _alter_arrays(path: Path, copy: Path) -> bool:
    with np.load(path, allow_pickle=False) as archive:
        arrays = dict(archive)
    altered = {name: _altered(array) for name, array in arrays.items()}
    with copy.open("wb") as file:
        np.savez(file, **altered)
    return any(altered[name] is not array for name, array in arrays.items())


def _alter_parquet(path: Path, copy: Path) -> bool:
    import pyarrow as pa
    from pyarrow import parquet

    table = parquet.read_table(path)
    if len(table) < _MIN_ROWS:
        return False
    table = table.take(_neighbours(len(table)))
    for index, field in enumerate(table.schema):
        if pa.types.is_floating(field.type):
            values = pa.array(_altered(table[index].to_numpy()), field.type, from_pandas=True)
            table = table.set_column(index, field, values)
    parquet.write_table(table, copy)
    return True


_ALTERATIONS = {
    **dict.fromkeys((".csv", ".tsv", ".jsonl"), _alter_text),
    ".npy": _alter_array,
    ".npz": _alter_arrays,
    ".parquet": _alter_parquet,
}
