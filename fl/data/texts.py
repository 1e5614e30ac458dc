"""Prepares texts for a tokenizer, in the same way for training, evaluation and prediction."""

from __future__ import annotations

import re
import unicodedata
from typing import Any

from fl.arrays import I64
from fl.data.tables import Table, as_text, json_records
from fl.data.tables.concatenated import ConcatenatedTable

_SURROGATE = re.compile(r"[\ud800-\udfff]")


def normalise_text(value: Any) -> str:
    """Return a cell as a text with normalised line endings and Unicode form; empty if it is missing."""
    text = value if isinstance(value, str) else as_text(value) or ""
    return unicodedata.normalize("NFC", text).replace("\r\n", "\n")


def read_texts(table: Table, column: str, rows: I64) -> list[str]:
    """Return the normalised texts in the given rows of a column.

    Raises:
        TaskError: If a cell holds a list, an object or bytes, unless the table is lenient.
    """
    values = read_cells(table, column, rows)
    for at, value in enumerate(values):
        # JSON can escape half of a surrogate pair, which tokenizers reject.
        if isinstance(value, list | dict | bytes) or (isinstance(value, str) and _SURROGATE.search(value)):
            what = "holds invalid Unicode" if isinstance(value, str) else f"holds a {type(value).__name__}"
            public = "holds a value that is not text"
            table.reject(table.refused(column, int(rows[at]), what, "which is not text", public))
            values[at] = None
    return [normalise_text(value) for value in values]


def read_cells(table: Table, column: str, rows: I64) -> list[Any]:
    """Return the given rows of a column as Python values."""
    if isinstance(table, ConcatenatedTable):  # its files may store a column in types that Arrow cannot combine
        all_cells = [*table.first.texts(column).to_pylist(), *table.second.texts(column).to_pylist()]
        cells = [all_cells[row] for row in rows]
    else:
        cells = table.texts(column).take(rows).to_pylist()
    return [json_records.unwrap(_without_nulls(cell)) for cell in cells]


def _without_nulls(value: Any) -> Any:
    """Remove null fields, because an Arrow struct also has the fields of all other rows."""
    if isinstance(value, dict):
        return {key: _without_nulls(field) for key, field in value.items() if field is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list) else value
