"""Prepares texts for a tokenizer, in the same way for training, evaluation and prediction."""

from __future__ import annotations

import unicodedata
from typing import Any

from fl.arrays import I64
from fl.data.tables import Table, as_text


def normalise_text(value: Any) -> str:
    """Return a cell as a text with normalised line endings and Unicode form; empty if it is missing."""
    text = value if isinstance(value, str) else as_text(value) or ""
    return unicodedata.normalize("NFC", text).replace("\r\n", "\n")


def read_texts(table: Table, column: str, rows: I64) -> list[str]:
    """Return the normalised texts in the given rows of a column.

    Raises:
        TaskError: If a cell holds a list, an object or bytes, unless the table is lenient.
    """
    values = table.texts(column).take(rows).to_pylist()
    for row, value in zip(rows, values, strict=True):
        if isinstance(value, list | dict | bytes):
            what = f"holds a {type(value).__name__}"
            table.reject(table.refused(column, int(row), what, "which is not text", "holds a value that is not text"))
    return [normalise_text(None if isinstance(value, list | dict | bytes) else value) for value in values]
