"""Writes the results of batch prediction as CSV, Parquet or NumPy arrays, completely or not at all."""

from __future__ import annotations

import contextlib
import re
import sys
import tempfile
import zipfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any

import numpy as np

from fl.errors import ConfigError, StorageError
from fl.predict.runtime import Arrays
from fl.predict.scoring import cell_text
from fl.system.files import open_atomic

ROW_GROUP_ROWS = 1 << 16
_ROW_GROUP_BYTES = 1 << 26

_SPECIAL = r"""^\s*[=+\-@]|^\t|[",;\r\n]"""
_FORMULA = r"^(?:\s*[=+\-@]|[\t\r\n])"
_HARMLESS = r"^\s*[-+]?[\d.,]*(?:[eE][-+]?\d+)?$"
"""A signed number or a lone dash, which no spreadsheet executes."""

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def check_target(out: Path | None, source: Path) -> None:
    """Refuse an output file before any work is done.

    Raises:
        ConfigError: If its format is unknown, its directory is missing, or it is the input.
    """
    if out is None:
        return
    if out.suffix.lower() not in (".csv", ".parquet", ".npz") or (out.exists() and not out.is_file()):
        raise ConfigError(
            f"the output {out} is not a .csv or .parquet file, or a .npz archive", hint="--out scores.csv"
        )
    if not out.parent.is_dir():
        raise ConfigError(f"there is no directory {out.parent} for the output")
    if out.exists() and source.exists() and out.samefile(source):
        raise ConfigError(f"the output {out} would replace the input", hint="choose another name")


def write(tables: Iterable[Any], out: Path | None) -> int:
    """Write Arrow tables to a file, or as CSV to stdout, and return the number of rows.

    Raises:
        StorageError: If the disk is full or not writable.
    """
    if out is None:
        with _spooled_stdout() as file:
            return _write_csv(tables, file)
    try:
        with open_atomic(out) as file:
            return _write_parquet(tables, file) if out.suffix.lower() == ".parquet" else _write_csv(tables, file)
    except StorageError as err:
        raise StorageError(err.message, hint="free some disk space, or choose another directory") from err


def write_npz(arrays: Arrays, out: Path) -> int:
    """Write arrays without pickles. ``np.savez`` cannot store one that is named ``file``."""
    with open_atomic(out) as file, zipfile.ZipFile(file, "w") as archive:
        for name, values in arrays.items():
            if values.dtype == object and isinstance(values[0], np.ndarray):
                raise ConfigError(f"{out} cannot hold {name}, whose rows differ in length", hint="--out scores.parquet")
            plain = np.array([cell_text(cell) or "" for cell in values]) if values.dtype == object else values
            with archive.open(f"{name.replace('/', '_')}.npy", "w", force_zip64=True) as member:
                np.save(member, plain, allow_pickle=False)
    return len(values)


@contextlib.contextmanager
def _spooled_stdout() -> Iterator[IO[bytes]]:
    """Hold back the output until it is complete, because an error in a later row can invalidate earlier ones."""
    with tempfile.SpooledTemporaryFile(1 << 22) as file:
        try:
            yield file
        except OSError as err:
            raise StorageError(f"cannot write a temporary file: {err.strerror}", hint="use --out") from err
        file.seek(0)
        while lines := b"".join(file.readlines(1 << 20)).decode():
            sys.stdout.write(_CONTROL.sub("\ufffd", lines) if sys.stdout.isatty() else lines)
        sys.stdout.flush()


def _write_parquet(tables: Iterable[Any], file: IO[bytes]) -> int:
    import pyarrow as pa
    from pyarrow import parquet

    count, written, pending_bytes, pending, writer = 0, 0, 0, [], None
    with contextlib.ExitStack() as stack:
        for table in tables:
            writer = writer or stack.enter_context(parquet.ParquetWriter(file, table.schema))
            pending.append(table)
            count += table.num_rows
            pending_bytes += table.nbytes
            if count - written >= ROW_GROUP_ROWS or pending_bytes >= _ROW_GROUP_BYTES:
                writer.write_table(pa.concat_tables(pending))
                written, pending_bytes, pending = count, 0, []
        if writer and pending:
            writer.write_table(pa.concat_tables(pending))
    return count


def _write_csv(tables: Iterable[Any], file: IO[bytes]) -> int:
    """Write UTF-8 CSV without pyarrow's writer, which quotes every string and does not escape formulas."""
    import pyarrow as pa
    from pyarrow import compute

    count = 0
    for table in tables:
        if not count:
            file.write(f"{','.join(_fields(pa.array(table.column_names)).to_pylist())}\n".encode())
        fields = [_fields(column.combine_chunks()) for column in table.columns]
        lines = compute.binary_join_element_wise(*fields, ",", null_handling="replace")
        text = compute.binary_join(pa.ListArray.from_arrays([0, len(lines)], lines), "\n")
        file.write(text[0].as_buffer())
        file.write(b"\n")
        count += table.num_rows
    return count


def _fields(values: Any) -> Any:
    """Format a column. Text that starts like a formula gets a leading apostrophe, which prevents CSV injection."""
    import pyarrow as pa
    from pyarrow import compute

    kind = values.type
    try:
        texts = values.cast(pa.string())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):  # bytes, lists and structs of a Parquet file
        texts = pa.array([cell_text(cell) for cell in values.to_pylist()], pa.string())
    is_number = pa.types.is_integer(kind) or pa.types.is_floating(kind)
    if is_number or not compute.any(compute.match_substring_regex(texts, _SPECIAL)).as_py():
        return texts
    is_formula = compute.and_not(*(compute.match_substring_regex(texts, pattern) for pattern in (_FORMULA, _HARMLESS)))
    texts = compute.if_else(is_formula, compute.binary_join_element_wise("'", texts, ""), texts)
    # A spreadsheet that separates cells with semicolons would start a cell at a formula after one.
    texts = compute.replace_substring_regex(texts, r';([\s"]*[=+\-@])', r";'\1")
    quoted = compute.binary_join_element_wise('"', compute.replace_substring(texts, '"', '""'), '"', "")
    return compute.if_else(compute.match_substring_regex(texts, r'[",\r\n]'), quoted, texts)
