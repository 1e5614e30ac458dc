"""Which file is a site's table, and how it is read."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from fl.errors import TaskError
from fl.tasks.extras import require
from fl.tasks.tables import header, notation, text, workbook
from fl.tasks.tables.table import Table

PARQUET = (".parquet",)
JSON_LINES = (".jsonl", ".ndjson")
WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
TEXTS = (".csv", ".tsv", ".csv.gz", ".tsv.gz", ".txt", ".txt.gz")

_RANKS = ((".csv", ".parquet"), (".tsv", ".csv.gz", ".tsv.gz", *WORKBOOKS), JSON_LINES, (".txt", ".txt.gz"))
"""What counts as a table only where nothing before it is there: a text may be a note about the table."""

_STARTS = {
    b"PAR1": ("a Parquet file", PARQUET),
    b"PK\x03\x04": ("a workbook", WORKBOOKS),
    b"\xd0\xcf\x11\xe0": ("a workbook", (".xls", *WORKBOOKS)),
}


def find(directory: Path, whose: str) -> Path:
    """The one table in a directory, or the file that is given in its place.

    Raises:
        TaskError: If there is none or more than one, or the directory is unreadable.
    """
    if directory.is_file():
        return directory
    with _readable(directory):
        # Names that begin so are left-overs of macOS and of spreadsheets that have the table open.
        files = sorted(path for path in directory.iterdir() if not path.name.startswith((".", "~$")))
    for suffixes in _RANKS:
        tables = [path for path in files if path.name.lower().endswith(suffixes)]
        if len(tables) == 1:
            return tables[0]
        if tables:
            raise TaskError(
                f"{whose} has {len(tables)} tables in {directory}: {', '.join(path.name for path in tables)}",
                hint="leave one there",
                public=f"{whose} has {len(tables)} tables in its data directory",
            )
    kinds = "CSV, Parquet or Excel file"
    raise TaskError(f"{whose} has no {kinds} in {directory}", public=f"{whose} has no {kinds} in its data directory")


def passed_over(directory: Path) -> list[str]:
    """Names of other tables beside the one that ``find`` takes."""
    if directory.is_file():
        return []
    taken = find(directory, "")
    every = tuple(suffix for suffixes in _RANKS for suffix in suffixes)
    return sorted(p.name for p in directory.iterdir() if p != taken and p.name.lower().endswith(every))


def open_table(
    path: Path,
    columns: Sequence[str],
    *,
    numbers: Sequence[str] = (),
    separator: str = ",",
    decimal: notation.Mark | None = None,
    words: Sequence[str] = (),
) -> Table:
    """Some columns of a table.

    Args:
        path: The file; its name says what it is.
        columns: Those that are wanted.
        numbers: Which of them are numbers.
        separator: What to try first between the values of a CSV file.
        decimal: What separates decimals where no number of the file tells.
        words: Some that the table may hold; they tell apart encodings that bytes do not.

    Raises:
        TaskError: If the file is missing, empty, damaged or of another kind, or lacks a column.
    """
    require("pyarrow")
    name = path.name.lower()
    if not name.endswith((*PARQUET, *WORKBOOKS, *JSON_LINES, *TEXTS)):
        raise TaskError(f"{path} is no CSV, Parquet or Excel file", public="the table is no CSV, Parquet or Excel file")
    with _readable(path):
        if path.stat().st_size == 0:
            raise TaskError(f"{path} is empty", public="the table is empty")
        _check_kind(path)
        if name.endswith(PARQUET):
            return _parquet(path, columns, numbers, decimal)
        if name.endswith(JSON_LINES):
            return _json_lines(path, columns, numbers, decimal)
        if name.endswith(WORKBOOKS):
            return workbook.read(path, columns, numbers=numbers, decimal=decimal)
        return text.read(path, columns, numbers=numbers, separator=separator, decimal=decimal, words=words)


def _parquet(path: Path, columns: Sequence[str], numbers: Sequence[str], decimal: notation.Mark | None) -> Table:
    from pyarrow import parquet

    names = parquet.read_schema(path).names
    places = header.locate(path, columns, names)
    table = parquet.read_table(path, columns=[names[place] for place in places.values()])
    found = {column: table.column(names[place]) for column, place in places.items()}
    # Programs write Parquet files, and programs write decimal points.
    return Table(path, found, numbers=numbers, form=["Parquet"], decimal=decimal, usual=".")


def _json_lines(path: Path, columns: Sequence[str], numbers: Sequence[str], decimal: notation.Mark | None) -> Table:
    from pyarrow import json

    table = json.read_json(path, json.ReadOptions(block_size=1 << 24))  # a line has to fit into a block
    found = {column: table.column(place) for column, place in header.locate(path, columns, table.column_names).items()}
    return Table(path, found, numbers=numbers, form=["JSON Lines"], decimal=decimal, usual=".")


def _check_kind(path: Path) -> None:
    """Refuse a file whose first bytes belong to another kind than its name.

    Raises:
        TaskError: With the name that it should have.
    """
    name = path.name.lower()
    with path.open("rb") as file:
        start = file.read(4)
    what, suffixes = _STARTS.get(start, ("a text", (*TEXTS, *JSON_LINES)))
    if name.endswith((*suffixes, ".gz")):
        return
    if start.startswith(b"<"):
        raise TaskError(
            f"{path} is a web page, whatever its name says",
            hint="open it in a spreadsheet and save it as .xlsx",
            public="the table is a web page, whatever its name says",
        )
    if what == "a text" and b"\0" in start:
        return  # its reader says what is wrong
    raise TaskError(
        f"{path} is {what}, whatever its name says",
        hint=f"call it {path.name.split('.', 1)[0]}{suffixes[0]}",
        public=f"the table is {what}, whatever its name says",
    )


@contextlib.contextmanager
def _readable(path: Path) -> Iterator[None]:
    require("pyarrow")
    import pyarrow as pa

    try:
        yield
    except FileNotFoundError as err:
        raise TaskError(f"there is no {path}", public="the table is not there") from err
    except (OSError, UnicodeError, EOFError, pa.ArrowException) as err:
        reason = (err.strerror if isinstance(err, OSError) else None) or str(err).split("\n", 1)[0]
        raise TaskError(f"cannot read {path}: {reason}", public="the table cannot be read") from err
