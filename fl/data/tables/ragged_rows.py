"""Fallback reader for CSV files with ragged rows, which spreadsheets produce by omitting trailing empty cells.

``pyarrow`` requires every row to have as many fields as the header. When it fails, ``text`` calls this module to copy
the requested columns with Python's slower ``csv`` module, and then parses the copy.
"""

from __future__ import annotations

import csv
import io
import itertools
from collections.abc import Sequence
from pathlib import Path

from fl.data.tables.csv_format import CsvFormat, open_bytes
from fl.errors import TaskError
from fl.system.text import counted


def columns(path: Path, form: CsvFormat, places: Sequence[int], *, is_lenient: bool = False) -> tuple[bytes, int]:
    """Return the given columns as headerless UTF-8 CSV, and the number of comment lines that were skipped.

    Raises:
        TaskError: If a row lacks one of the columns or has more fields than the header; the message names the row.
            With ``is_lenient``, such a row is copied as an empty one instead.
    """
    copy = io.BytesIO()
    number = comments = 0
    width, last = len(form.names), max(places)
    with (
        open_bytes(path) as file,
        form.decoding.open(file) as lines,
        io.TextIOWrapper(copy, encoding="utf-8", newline="", write_through=True) as text,
    ):
        writer = csv.writer(text)
        for row in csv.reader(itertools.islice(lines, form.lines_above, None), delimiter=form.separator):
            if is_blank("".join(row), form.separator):
                continue
            if len(row) != width and row[0].lstrip().startswith("#"):
                comments += 1
                continue
            number += 1
            if len(row) <= last or any(field.strip() for field in row[width:]):
                if not is_lenient:
                    raise ragged_row_error(path, number, len(row), width)
                row = [""] * width
            writer.writerow([row[place] for place in places])
        return copy.getvalue(), comments


def is_blank(line: str, separator: str) -> bool:
    """Whether a line has only separators, whitespace, or the DOS end-of-file character (0x1A)."""
    return not line.strip(f'{separator}"\x1a \t\r\n')


def ragged_row_error(path: Path, number: int, fields: int, width: int) -> TaskError:
    """Return the error for a row with the wrong number of fields."""
    what = f"row {number} has {counted(fields, 'field')}, but the header has {width}"
    return TaskError(
        f"{path}: {what}",
        hint="check for an extra separator, or for a value that contains the separator and needs quotes",
        public=what,
    )
