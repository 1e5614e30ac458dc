"""Converts a column of Python values to Arrow, for the readers of workbooks, JSON and statistics files."""

from __future__ import annotations

import datetime
import re
from collections.abc import Sequence
from typing import Any

from fl.data.tables.words import as_text, is_missing


def to_arrow(cells: Sequence[Any], *, is_number: bool, is_text: bool = False) -> Any:
    """Convert cells to an Arrow array of their common type, or of strings if their types differ.

    Args:
        cells: The values; ``None``, NaN and the empty string are missing.
        is_number: Whether words such as ``n/a`` are missing too. In other columns, ``none`` may be a category.
        is_text: Whether strings keep their surrounding whitespace.
    """
    import pyarrow as pa

    known = [
        None if cell != cell or (isinstance(cell, str) and (is_missing(cell) if is_number else not cell)) else cell
        for cell in cells
    ]
    kinds = {type(cell) for cell in known if cell is not None}
    if kinds and kinds <= {int, float} and all(abs(cell) <= 2**53 for cell in known if type(cell) is int):
        return pa.array([None if cell is None else float(cell) for cell in known], pa.float64())
    if kinds in ({bool}, {datetime.date}):
        return pa.array(known)
    if kinds and kinds <= {datetime.date, datetime.datetime}:
        midnight = datetime.time()
        times = [
            datetime.datetime.combine(moment, midnight) if type(moment) is datetime.date else moment for moment in known
        ]
        return pa.array(times, pa.timestamp("us"))
    if is_text:
        return pa.array([cell if isinstance(cell, str) else as_text(cell) for cell in cells], pa.string())
    return pa.array([_unambiguous_text(cell) if is_number else as_text(cell) for cell in cells], pa.string())


def _unambiguous_text(cell: Any) -> str | None:
    """Format a cell. The number 1.234 must not become a text that a table with decimal commas reads as 1234."""
    if type(cell) is float and re.fullmatch(r"-?[1-9]\d{0,2}\.\d{3}", str(cell)):
        return f"{cell}e-3".replace(".", "")
    return as_text(cell)
