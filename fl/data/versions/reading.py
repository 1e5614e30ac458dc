"""Reads every column of every table that a request could use. Only the owner's settings say how."""

from __future__ import annotations

import contextlib
import dataclasses
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from fl.data.access import is_inside
from fl.data.tables import batches, files, header, words
from fl.data.tables.batches import Batch, Selection
from fl.data.tables.csv_format import SEPARATORS, CsvFormat, detect_format, scan
from fl.data.tables.encodings import Decoding
from fl.data.tables.rules import ReaderArguments
from fl.errors import TaskError
from fl.system.installation.extras import require


def table_files(root: Path) -> list[Path]:
    """Return a dataset's tables, including those that only a ``[holdout]`` selects."""
    if root.is_file():
        return [root]
    paths = []
    with contextlib.suppress(TaskError):  # the task reports an unreadable directory
        paths += [path for path in files.list_tables(root) if not files.is_note(path)]
        for folder in (root, *files.list_folders(root)):
            with contextlib.suppress(TaskError):
                paths.append(files.find(folder, ""))
    return sorted({path for path in paths if is_inside(root, path)})


def read(
    path: Path, declared: Sequence[str], given: Sequence[str] | None, encoding: str | None = None
) -> Iterator[Iterator[Batch]]:
    """Yield the batches of a file's table, or of each sheet. All columns are in ``Batch.copied``.

    Args:
        path: The file.
        declared: The columns that the owner has named, which identify the header row.
        given: The owner's names for a table without a header row.
        encoding: The encoding that the owner has declared.

    Raises:
        TaskError: Only if the batches are read within ``files.reading``.
    """
    name = path.name.lower()
    if name.endswith(files.WORKBOOKS):
        yield from _sheets(path, declared, given)
    elif name.endswith(files.TEXTS):
        form = _csv_format(path, scan(path, encoding), declared, given)
        yield batches.csv_batches(path, form, Selection.of(path, form.names, (), None))
    else:
        request = ReaderArguments(
            columns=(), numbers=(), separator=",", decimal=None, encoding=encoding, header=None, rules={}
        )
        yield batches.read_batches(path, request, None)


def _csv_format(path: Path, decoding: Decoding, declared: Sequence[str], given: Sequence[str] | None) -> CsvFormat:
    if given or declared:
        form = detect_format(path, declared or given or (), ",", decoding, given=given)
        if given or header.best([(0, form.names)], declared)[2]:
            return form
    form = max((detect_format(path, (), separator, decoding) for separator in SEPARATORS), key=_usual_width)
    rows = [form.names, *form.rows]
    names = rows[_first_full_row(rows)]
    if _are_values(names):
        numbered = _numbered(names)
        return detect_format(path, numbered, form.separator, decoding, given=numbered)
    if len(names) == 1:  # with an unknown separator, each line is one cell, and the first may be a record
        return dataclasses.replace(form, names=_numbered(names), lines_above=0)
    return detect_format(path, names, form.separator, decoding)


def _sheets(path: Path, declared: Sequence[str], given: Sequence[str] | None) -> Iterator[Iterator[Batch]]:
    require("python_calamine", extra="tables")
    import python_calamine as calamine

    try:
        with calamine.CalamineWorkbook.from_path(str(path)) as workbook:
            sheets = [workbook.get_sheet_by_name(name).to_python() for name in workbook.sheet_names]
    except calamine.CalamineError as err:
        raise TaskError(f"cannot read {path}: {err}") from err
    for rows in filter(None, sheets):
        top = [[words.as_text(cell) or "" for cell in row] for row in rows[: header.TITLE_ROWS]]
        number, names, matches = header.best(enumerate(top), declared or given or ())
        start = number + 1
        if not matches and given and len(given) == len(names):
            names = given
            start = 0
        elif not matches:
            start = _first_full_row(top) + 1
            names = top[start - 1]
            if _are_values(names):
                names = _numbered(names)
                start -= 1
        if any(names):
            yield batches.from_rows(Selection.of(path, names, (), None), rows[start:], len(rows))


def _usual_width(form: CsvFormat) -> tuple[bool, int, int]:
    """Rank a separator: it must split the rows, and the header too, unlike a decimal comma."""
    width, num_rows = Counter(map(len, [form.names, *form.rows])).most_common(1)[0]
    return width > 1, num_rows, width


def _first_full_row(rows: Sequence[Sequence[str]]) -> int:
    """Return the index of the first row that is no title."""
    filled = [sum(bool(cell.strip()) for cell in row) for row in rows]
    return next((number for number, count in enumerate(filled) if 2 * count > max(filled)), 0)


def _are_values(row: Sequence[str]) -> bool:
    return any(words.number(cell.strip()) is not None for cell in row)


def _numbered(row: Sequence[str]) -> list[str]:
    return [f"column_{number}" for number in range(1, len(row) + 1)]
