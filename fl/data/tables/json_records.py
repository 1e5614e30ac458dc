"""Reads JSON with one object per row: JSON Lines, an array, or an object that holds one array."""

from __future__ import annotations

import codecs
import contextlib
import functools
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fl.data.tables import cells, header
from fl.data.tables.csv_format import scan
from fl.data.tables.encodings import UNDECODABLE, Decoding
from fl.data.tables.rules import ReaderArguments
from fl.data.tables.table import Table
from fl.errors import TaskError

_WRAPPED = "__json__"
"""The only field of a nested column: each cell as JSON, so that no cell's type depends on the other rows."""


def read(path: Path, request: ReaderArguments) -> Table:
    """Read the requested columns of a JSON file.

    Raises:
        TaskError: If it is not valid JSON, holds no list of objects, or lacks a column.
    """
    import pyarrow as pa
    from pyarrow import json as arrow

    decoding = scan(path, request.encoding, is_lenient=request.is_lenient)
    with path.open("rb") as file:
        is_array = file.read(4096).removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"[")
    nested = [column for column, rules in request.rules.items() if rules.is_nested]
    has_texts = any(map(request.is_text, request.columns))
    options = arrow.ReadOptions(block_size=1 << 24)  # a line has to fit into a block
    literal_rows = functools.cache(lambda: read_rows(path, decoding, nested, _parse_number=str)[0])
    lines = None
    if decoding.is_utf8 and not is_array:
        with contextlib.suppress(pa.ArrowInvalid):  # such as a column of numbers and texts
            lines = arrow.read_json(path, options)
    if lines is not None and lines.num_rows > 1:
        places = header.locate(path, request.columns, lines.column_names)
        found = {name: lines.column(at) for name, at in places.items()}
        if not any(pa.types.is_nested(found[name].type) for name in (found if has_texts else nested)):
            for name, at in places.items():
                if request.is_text(name) and pa.types.is_timestamp(found[name].type):  # inferred from the strings
                    schema = pa.schema({lines.column_names[at]: pa.string()})
                    as_strings = arrow.ParseOptions(explicit_schema=schema, unexpected_field_behavior="ignore")
                    found[name] = arrow.read_json(path, options, as_strings).column(0)
                elif request.is_text(name) and found[name].type in (pa.int64(), pa.float64()):
                    literals = [row.get(lines.column_names[at]) for row in literal_rows()]
                    found[name] = cells.to_arrow(literals, is_number=False, is_text=True)
            return Table.of(path, found, request, ["JSON Lines"], usual=".")
    rows, form = read_rows(path, decoding, nested)
    names = list(dict.fromkeys(name for row in rows for name in row))
    found = {}
    for column, place in header.locate(path, request.columns, names).items():
        values = [row.get(names[place]) for row in rows]
        if not decoding.is_valid:
            values = [None if UNDECODABLE in json.dumps(cell, ensure_ascii=False) else cell for cell in values]
        if request.is_text(column):
            for at, cell in enumerate(values):
                if type(cell) in (int, float):
                    values[at] = literal_rows()[at][names[place]]
        if column in nested and any(isinstance(cell, list | dict) for cell in values):
            found[column] = pa.array([None if cell is None else {_WRAPPED: json.dumps(cell)} for cell in values])
            continue
        if request.is_lenient:
            values = [None if isinstance(cell, list | dict) else cell for cell in values]
        if row := next((n for n, cell in enumerate(values, start=1) if isinstance(cell, list | dict)), None):
            what = f"column {column} holds a list or an object in row {row}"
            hint = "export one value per column"
            public = what
            if has_texts and any(rules.listed for rules in request.rules.values()):
                hint += ": join the texts of a pair, and train one model for each of several labels"
                public = f"{what}; {hint}"
            raise TaskError(f"{path}: {what}", hint=hint, public=public)
        found[column] = cells.to_arrow(
            values, is_number=request.parses_as_number(column), is_text=request.is_text(column)
        )
    return Table.of(path, found, request, [form], usual=".")


def unwrap(cell: Any) -> Any:
    """Return a cell of a nested column as it was in the file."""
    return json.loads(cell[_WRAPPED]) if isinstance(cell, dict) and cell.keys() == {_WRAPPED} else cell


def read_rows(
    path: Path, decoding: Decoding, nested: Sequence[str] = (), *, _parse_number: type[str] | None = None
) -> tuple[list[dict[str, Any]], str]:
    """Return the rows and the name of the format. A list in a ``nested`` column is a cell, not the list of rows."""
    text = decoding.decode(path.read_bytes())
    decoder = json.JSONDecoder(parse_int=_parse_number, parse_float=_parse_number)
    documents, position = [], 0
    try:
        while position < len(text):
            if text[position].isspace():
                position += 1
                continue
            document, position = decoder.raw_decode(text, position)
            documents.append(document)
    except (ValueError, RecursionError) as err:
        raise TaskError(f"cannot read {path}: {err}", public="the table is not valid JSON") from err
    rows, form = documents, "JSON Lines"
    if len(documents) == 1:
        only = documents[0]
        inner = [member for name, member in only.items() if name not in nested] if isinstance(only, dict) else documents
        arrays = [member for member in inner if isinstance(member, list) and member and isinstance(member[0], dict)]
        if len(arrays) == 1:
            rows, form = arrays[0], "JSON array"
    if rows == [[]]:
        raise TaskError(f"{path} is empty", public="the table is empty")
    if not all(isinstance(row, dict) for row in rows):
        raise TaskError(
            f"{path} is not a JSON array of objects",
            hint='export one object per row: [{"age": 54, "ill": 1}, ...]',
            public="the table is not a JSON array of objects",
        )
    return rows, form
