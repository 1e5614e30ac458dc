"""Write tables as CSV in which no text is a spreadsheet formula."""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Iterable, Sequence

NEGATIVE_NUMBER = re.compile(r"-\d+(\.\d+)?")
"""Text such as the category ``-1``, which is not a formula."""


def table_csv(header: Sequence[str], rows: Iterable[Sequence[object]], *, is_exact: bool = False) -> str:
    """Return a table as CSV, escaping text that a spreadsheet would interpret as a formula.

    Numbers have nine significant digits, or with ``is_exact`` as many as are needed to read back the same value.
    """
    text, cell = io.StringIO(), _exact_cell if is_exact else _cell
    writer = csv.writer(text, lineterminator="\r\n")
    writer.writerow([_cell(name) for name in header])
    writer.writerows([cell(value) for value in row] for row in rows)
    return text.getvalue()


def _cell(value: object) -> object:
    """Format a cell. Text that starts like a formula gets a leading apostrophe, which prevents CSV injection."""
    if isinstance(value, str) and value.startswith(("=", "+", "-", "@", "\t", "\r", "\n")):
        return f"'{value}"
    return f"{value:.9g}" if isinstance(value, float) else value


def _exact_cell(value: object) -> object:
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False)
    is_number = isinstance(value, float) or (isinstance(value, str) and NEGATIVE_NUMBER.fullmatch(value))
    return value if is_number else _cell(value)
