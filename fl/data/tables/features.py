"""Reads a feature column as numbers, in the same way for training, evaluation and prediction."""

from __future__ import annotations

import datetime
from collections.abc import Sequence

from fl.arrays import F64
from fl.data.tables import words
from fl.data.tables.table import Table


def read_feature(table: Table, column: str, kind: str, values: Sequence[words.Value] = (), origin: str = "") -> F64:
    """Return a column as numbers, shape ``(N,)``, with NaN for missing values.

    Args:
        table: The table.
        column: The column.
        kind: ``number``, ``yes_no`` (0 or 1), ``category`` (an index into ``values``, or their number for any other
            value) or ``date`` (days since ``origin``, with the time of day as a fraction).
        values: The values of a category.
        origin: Day 0 of a date, in ISO format.

    Raises:
        TaskError: If a value is invalid; the message names the row.
    """
    if kind == "category":
        return table.choices(column, values)
    if kind == "date":
        return table.days(column, datetime.date.fromisoformat(origin), with_time=True)
    return table.booleans(column) if kind == "yes_no" else table.numbers(column)
