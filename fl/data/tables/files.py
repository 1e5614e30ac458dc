"""Finds the table in a site's data directory and dispatches it to the reader of its format, for ``Reader``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from fl.data.tables import json_records, notation, readstat, text, workbook
from fl.data.tables.header import locate
from fl.data.tables.rules import ColumnRules, ReaderArguments
from fl.data.tables.table import Table
from fl.errors import TaskError
from fl.system.installation.extras import require

PARQUET = (".parquet",)
JSON = (".jsonl", ".ndjson", ".json")
WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
TEXTS = (".csv", ".tsv", ".csv.gz", ".tsv.gz", ".txt", ".txt.gz", ".data", ".dat")

_RANKS = (
    (".csv", ".parquet"),
    (".tsv", ".csv.gz", ".tsv.gz", *WORKBOOKS),
    (".jsonl", ".ndjson"),
    (".txt", ".txt.gz"),
    tuple(readstat.FORMATS),
    (".data", ".dat"),
    (".json",),
)
"""Suffixes by precedence. New formats go last, so that an upgrade never changes which file a site trains on."""

_NOTES = ("readme", "license", "licence", "codebook", "notes")
"""Prefixes of ``.txt`` files that are documentation rather than data."""

_SYSTEM_FOLDERS = ("__macosx", "@eadir", "lost+found", "$recycle.bin", "system volume information")

_SUFFIXES = tuple(suffix for suffixes in _RANKS for suffix in suffixes)
_KNOWN = f"supported suffixes: {', '.join(_SUFFIXES)}"

_STARTS = {
    b"PAR1": ("a Parquet file", PARQUET),
    b"$FL2": ("an SPSS file", (".sav",)),
    b"$FL3": ("an SPSS file", (".zsav", ".sav")),
    b"PK\x03\x04": ("a workbook", WORKBOOKS),
    b"\xd0\xcf\x11\xe0": ("a workbook", (".xls", *WORKBOOKS)),
}


def find(directory: Path, owner: str) -> Path:
    """Return the table in a directory, or ``directory`` itself if it is a file. ``owner`` names the site in errors.

    Raises:
        TaskError: If there is none or more than one, or the directory is unreadable.
    """
    if directory.is_file():
        return directory
    tables = preferred(list_tables(directory))
    if len(tables) == 1:
        return tables[0]
    if tables:
        fix = "register each table as a dataset with fl site dataset add, or keep only one in the directory"
        if owner == "task.path":
            fix = "name one table, or if each is a site's, replace task.path with population.data"
        raise TaskError(
            f"{owner} has {len(tables)} tables in {directory}: {', '.join(path.name for path in tables)}",
            hint=f"{fix}; if one is the test set, name it in holdout.file",
            public=f"{owner} has {len(tables)} tables in its data directory",
        )
    kinds = "CSV, Parquet or Excel file"
    raise TaskError(
        f"{owner} has no {kinds} in {directory}", hint=_KNOWN, public=f"{owner} has no {kinds} in its data directory"
    )


def list_tables(directory: Path) -> list[Path]:
    """Return the entries of a directory that have the suffix of a table, sorted."""
    return [path for path in _entries(directory) if path.name.lower().endswith(_SUFFIXES)]


def list_folders(directory: Path) -> list[Path]:
    """Return the folders in a directory, sorted."""
    return [path for path in _entries(directory) if path.is_dir() and path.name.lower() not in _SYSTEM_FOLDERS]


def _entries(directory: Path) -> list[Path]:
    with _readable(directory):
        # Skip macOS metadata files and the lock files of open spreadsheets.
        return sorted(path for path in directory.iterdir() if not path.name.startswith((".", "~$")))


def is_note(path: Path) -> bool:
    """Whether a file is documentation, such as ``README.txt``."""
    return path.suffix.lower() == ".txt" and path.name.lower().startswith(_NOTES)


def preferred(tables: Sequence[Path]) -> list[Path]:
    """Return those of the tables whose format has the highest precedence."""
    data = [path for path in tables if not is_note(path)]
    ranked = ([path for path in data if path.name.lower().endswith(suffixes)] for suffixes in _RANKS)
    return next(filter(None, ranked), list(tables))


def ignored_tables(directory: Path) -> list[str]:
    """Return the names of the other tables in a directory, which ``find`` ignores."""
    if directory.is_file():
        return []
    taken = find(directory, "")
    return sorted(p.name for p in directory.iterdir() if p != taken and p.name.lower().endswith(_SUFFIXES))


def open_table(
    path: Path,
    columns: Sequence[str],
    *,
    numbers: Sequence[str] = (),
    separator: str = ",",
    decimal: notation.Mark | None = None,
    encoding: str | None = None,
    header: Sequence[str] | None = None,
    rules: Mapping[str, ColumnRules] | None = None,
    is_lenient: bool = False,
    keeps_empty: bool = False,
) -> Table:
    """Read the given columns of a table.

    Args:
        path: The file; its suffix determines the format.
        columns: The columns to read.
        numbers: Those of the columns that are numeric.
        separator: The CSV separator to try first.
        decimal: The decimal separator to use if the file's numbers are ambiguous.
        encoding: The encoding of a text file without a byte order mark; by default UTF-8.
        header: The names of all columns, used if a text file or workbook has no header row.
        rules: How the values of each column are recoded and checked.
        is_lenient: See ``Table``.
        keeps_empty: See ``Table``.

    Raises:
        TaskError: If the file is missing, empty, damaged or in the wrong format for its suffix, or lacks a column.
    """
    name = path.name.lower()
    request = ReaderArguments(
        columns=columns,
        numbers=numbers,
        separator=separator,
        decimal=decimal,
        encoding=encoding,
        header=header,
        rules=rules or {},
        is_lenient=is_lenient,
        keeps_empty=keeps_empty,
    )
    with reading(path):
        if name.endswith(tuple(readstat.FORMATS)):
            return readstat.read(path, request)
        if name.endswith(PARQUET):
            return _parquet(path, request)
        if name.endswith(JSON):
            return json_records.read(path, request)
        if name.endswith(WORKBOOKS):
            return workbook.read(path, request)
        return text.read(path, request)


@contextlib.contextmanager
def reading(path: Path) -> Iterator[None]:
    """Check a table's suffix against its content, and turn the errors of reading it into a ``TaskError``."""
    name = path.name.lower()
    with _readable(path):
        if not name.endswith(_SUFFIXES):
            what = "is not a CSV, Parquet or Excel file"
            raise TaskError(f"{path} {what}", hint=_KNOWN, public=f"the table {what}")
        if path.stat().st_size == 0:
            raise TaskError(f"{path} is empty", public="the table is empty")
        if not name.endswith(tuple(readstat.FORMATS)):
            _check_kind(path)
        yield


def _parquet(path: Path, request: ReaderArguments) -> Table:
    from pyarrow import parquet

    names = parquet.read_schema(path).names
    places = locate(path, request.columns, names)
    table = parquet.read_table(path, columns=[names[place] for place in places.values()])
    found = {column: table.column(names[place]) for column, place in places.items()}
    # Parquet files are written by programs, which use decimal points.
    return Table.of(path, found, request, ["Parquet"], usual=".")


def _check_kind(path: Path) -> None:
    """Reject a file whose magic number contradicts its suffix.

    Raises:
        TaskError: The hint suggests the correct name.
    """
    name = path.name.lower()
    with path.open("rb") as file:
        start = file.read(4)
    what, suffixes = _STARTS.get(start, ("a text file", (*TEXTS, *JSON)))
    if name.endswith((*suffixes, ".gz")):
        return
    if start.startswith(b"<"):
        raise TaskError(
            f"{path} is a web page, despite its suffix",
            hint="open it in a spreadsheet and save it as .xlsx",
            public="the table is a web page, despite its suffix",
        )
    if what == "a text file" and b"\0" in start:
        return  # the reader reports a more specific error
    raise TaskError(
        f"{path} is {what}, despite its suffix",
        hint=f"rename it to {path.name.split('.', 1)[0]}{suffixes[0]}",
        public=f"the table is {what}, despite its suffix",
    )


@contextlib.contextmanager
def _readable(path: Path) -> Iterator[None]:
    require("pyarrow", extra="tables")
    import pyarrow as pa

    try:
        yield
    except FileNotFoundError as err:
        raise TaskError(f"there is no {path}", public="the table does not exist") from err
    except (OSError, UnicodeError, EOFError, pa.ArrowException) as err:
        reason = (err.strerror if isinstance(err, OSError) else None) or str(err).split("\n", 1)[0]
        raise TaskError(f"cannot read {path}: {reason}", public="the table cannot be read") from err
