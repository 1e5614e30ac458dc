"""Reads a table in batches of raw cells, for prediction; ``row_reader`` converts them.

The format, separator and header are detected as in training. CSV, Parquet and JSON Lines are streamed in
constant memory. The libraries for workbooks, JSON arrays and statistics files load a whole file.
"""

from __future__ import annotations

import csv
import dataclasses
import io
import itertools
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import I64
from fl.data import data_warnings
from fl.data.tables import files, header, json_records, notation, padded, ragged_rows, readstat, words, workbook
from fl.data.tables.csv_format import CsvFormat, detect_format, is_gzip, open_bytes, scan
from fl.data.tables.encodings import Decoding
from fl.data.tables.rules import ReaderArguments
from fl.errors import TaskError

BATCH_ROWS = 8192
BLOCK_BYTES = 1 << 19
"""The size of a batch in a CSV file. pyarrow reads up to 32 blocks ahead."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Batch:
    """Consecutive rows of a table. A column is an Arrow array, or a list of Python values of any types."""

    columns: Mapping[str, Any]
    """The requested columns."""

    copied: Mapping[str, Any]
    """The columns to copy, under their names in the file."""

    rows: I64
    """The number of each row in the file, counted from 1."""

    done: float = 1.0
    """The estimated fraction of the file that ends with this batch."""

    usual: notation.Mark | None = "."
    """The usual decimal separator of the format."""


@dataclasses.dataclass(frozen=True)
class Selection:
    """The positions of the requested and of the copied columns in a header."""

    columns: Mapping[str, int]
    copied: Mapping[str, int]

    @classmethod
    def of(cls, path: Path, names: Sequence[str], wanted: Sequence[str], keep: Sequence[str] | None) -> Selection:
        """Locate the columns. Without ``keep``, all others are copied; unnamed and repeated ones get their position.

        Raises:
            TaskError: If a column is missing.
        """
        columns = header.locate(path, wanted, names)
        if keep is not None:
            return cls(columns, {names[place]: place for place in header.locate(path, keep, names).values()})
        copied: dict[str, int] = {}
        for place in sorted({*range(len(names))} - {*columns.values()}):
            name = names[place] if names[place].strip() else f"column_{place + 1}"
            while name in copied:
                name = f"{name}_{place + 1}"
            copied[name] = place
        return cls(columns, copied)

    @property
    def places(self) -> list[int]:
        """The positions of all columns that must be read."""
        return sorted({*self.columns.values(), *self.copied.values()})

    def batch(self, by_place: Mapping[int, Any], start: int, **more: Any) -> Batch:
        """Build the batch that follows ``start`` rows."""
        columns, copied = ({name: by_place[at] for name, at in of.items()} for of in (self.columns, self.copied))
        rows = np.arange(start + 1, start + 1 + len(next(iter((columns or copied).values()))))
        return Batch(columns=columns, copied=copied, rows=rows, **more)


def read_batches(
    path: Path, request: ReaderArguments, keep: Sequence[str] | None, *, optional: str = ""
) -> Iterator[Batch]:
    """Yield the rows of a table, except the empty rows of text files and workbooks.

    Args:
        path: The file; its suffix determines the format.
        request: The columns, and how to detect the format.
        keep: The columns to copy; ``None`` for all that are not requested.
        optional: A column in ``request.header`` that the file need not have.

    Raises:
        TaskError: If the file is unreadable or lacks a column.
    """
    name = path.name.lower()
    with files.reading(path):
        if name.endswith(tuple(readstat.FORMATS)):
            yield from _statistics_file(path, request, keep)
        elif name.endswith(files.PARQUET):
            yield from _parquet(path, request, keep)
        elif name.endswith(files.JSON):
            yield from _json(path, request, keep)
        else:
            start = _workbook if name.endswith(files.WORKBOOKS) else _csv
            try:
                batches = start(path, request, keep)
            except TaskError:
                if not request.header or optional not in request.header:
                    raise
                shorter = [column for column in request.header if column != optional]
                batches = start(path, dataclasses.replace(request, header=shorter), keep)
            yield from (batch for batch in map(_without_empty_rows, batches) if len(batch.rows))


def _parquet(path: Path, request: ReaderArguments, keep: Sequence[str] | None) -> Iterator[Batch]:
    from pyarrow import parquet

    with parquet.ParquetFile(path, buffer_size=1 << 16, pre_buffer=False) as file:
        names, start = file.schema_arrow.names, 0
        selection = Selection.of(path, names, request.columns, keep)
        wanted = [names[place] for place in selection.places]
        if twice := next((name for name in wanted if names.count(name) > 1), None):
            raise TaskError(f"{path} has {names.count(twice)} columns {twice}")
        for part in file.iter_batches(4 * BATCH_ROWS, columns=wanted):
            by_place = {place: part.column(names[place]) for place in selection.places}
            yield selection.batch(by_place, start, done=(start + part.num_rows) / file.metadata.num_rows)
            start += part.num_rows


def _statistics_file(path: Path, request: ReaderArguments, keep: Sequence[str] | None) -> Iterator[Batch]:
    def locate(names: Sequence[str]) -> dict[str, int]:
        selection = Selection.of(path, names, request.columns, keep)
        return {**selection.columns, **{f"\0{name}": place for name, place in selection.copied.items()}}

    cells, _ = readstat.read_cells(path, request, locate)
    columns = {name: values for name, values in cells.items() if name[0] != "\0"}
    copied = {name[1:]: values for name, values in cells.items() if name[0] == "\0"}
    yield Batch(columns=columns, copied=copied, rows=np.arange(1, len(next(iter(cells.values()))) + 1))


def _workbook(path: Path, request: ReaderArguments, keep: Sequence[str] | None) -> Iterator[Batch]:
    sheet, names, rows, _, (top, left) = workbook.read_sheet(path, request)
    selection = Selection.of(path, names, request.columns, keep)
    numeric = [name for name, at in selection.copied.items() if any(type(row[at]) in (int, float) for row in rows)]
    shown = padded.read(path, sheet) if numeric else {}
    if shown is None:
        what = "number formats cannot be read, so IDs that are stored as numbers lose their leading zeros"
        data_warnings.warn(f"{path}: {what}; if column {', '.join(numeric[:5])} has any, save it as .xlsx", public=what)
    elif shown:
        # The cells are duplicated, because a copied column can also be an input, which is read by its value.
        for number, row in enumerate(rows, top):
            row += [shown.get((number, left + at), row[at]) for at in selection.copied.values()]
        selection = Selection(selection.columns, {name: at for at, name in enumerate(selection.copied, len(names))})
    return from_rows(selection, rows, len(rows), usual=None)


def _json(path: Path, request: ReaderArguments, keep: Sequence[str] | None) -> Iterator[Batch]:
    decoding = scan(path, request.encoding)
    # A first pass collects the columns, because an object may omit the keys of its missing values.
    names: dict[str, Any] = {}
    count = 0
    try:
        for record in _json_lines(path, decoding):
            names |= record
            count += 1
    except (ValueError, RecursionError):
        count = 0
    records: Iterable[dict[str, Any]] = _json_lines(path, decoding)
    if count < 2:  # one document; this also reports syntax errors
        records, _ = json_records.read_rows(path, decoding)
        names, count = dict.fromkeys(name for record in records for name in record), len(records)
    rows = ([record.get(name) for name in names] for record in records)
    return from_rows(Selection.of(path, list(names), request.columns, keep), rows, count, usual=".")


def _json_lines(path: Path, decoding: Decoding) -> Iterator[dict[str, Any]]:
    with path.open("rb") as file, decoding.open(file) as lines:
        for line in filter(str.strip, lines):
            if not isinstance(record := json.loads(line), dict):
                raise ValueError("not an object")
            yield record


def from_rows(selection: Selection, rows: Iterable[Sequence[Any]], count: int, **more: Any) -> Iterator[Batch]:
    remaining, start = iter(rows), 0
    while part := list(itertools.islice(remaining, BATCH_ROWS)):
        by_place = {place: [row[place] for row in part] for place in selection.places}
        yield selection.batch(by_place, start, done=(start + len(part)) / count, **more)
        start += len(part)


def _csv(path: Path, request: ReaderArguments, keep: Sequence[str] | None) -> Iterator[Batch]:
    form = detect_format(path, request.columns, request.separator, scan(path, request.encoding), given=request.header)
    if len(form.names) == 1 and request.decimal == ",":  # a single column does not show its separator
        form = dataclasses.replace(form, separator=";")
    return csv_batches(path, form, Selection.of(path, form.names, request.columns, keep))


def csv_batches(path: Path, form: CsvFormat, selection: Selection) -> Iterator[Batch]:
    import pyarrow as pa

    usual, start = "." if form.separator == "," else None, 0
    parsers = (_parse_with_arrow, _parse_with_python) if form.decoding.is_valid else (_parse_with_python,)
    for parse in parsers:
        try:
            for by_place, done in parse(path, form, selection, start):
                batch = selection.batch(by_place, start, done=min(done, 1.0), usual=usual)
                start += len(batch.rows)
                yield batch
        except pa.ArrowInvalid:  # a ragged or very long row: the slower parser continues after the last batch
            continue
        return


def _parse_with_arrow(
    path: Path, form: CsvFormat, selection: Selection, start: int
) -> Iterator[tuple[dict[int, Any], float]]:
    """Parse all columns as strings, so that a value is read the same way in every batch."""
    import pyarrow as pa
    from pyarrow import csv as arrow

    types = {str(place): pa.string() for place in selection.places}
    size_bytes, is_compressed = path.stat().st_size, is_gzip(path)
    if is_compressed:  # a gzip file ends with the size of its content, modulo 4 GiB
        with path.open("rb") as file:
            file.seek(-4, io.SEEK_END)
            size_bytes = max(size_bytes, int.from_bytes(file.read(), "little"))
    with (
        pa.input_stream(str(path), compression="gzip" if is_compressed else None) as source,
        arrow.open_csv(
            source,
            read_options=arrow.ReadOptions(
                use_threads=False,
                block_size=BLOCK_BYTES,
                skip_rows=form.lines_above,
                column_names=[str(place) for place in range(len(form.names))],
                encoding="utf-8" if form.decoding.is_utf8 else form.decoding.encoding,
            ),
            parse_options=arrow.ParseOptions(
                delimiter=form.separator,
                quote_char='"' if form.decoding.has_quotes else False,
                newlines_in_values=form.decoding.has_quotes,
                ignore_empty_lines=len(form.names) > 1,  # in a single column, an empty line is a row
                invalid_row_handler=lambda row: "skip" if _is_skipped(row.text, form) else "error",
            ),
            convert_options=arrow.ConvertOptions(include_columns=list(types), column_types=types),
        ) as parts,
    ):
        for blocks, part in enumerate(parts, start=1):
            yield {place: part.column(str(place)) for place in selection.places}, blocks * BLOCK_BYTES / size_bytes


def _parse_with_python(
    path: Path, form: CsvFormat, selection: Selection, start: int
) -> Iterator[tuple[dict[int, Any], float]]:
    """Parse the rows after ``start``, and pad those that lack only columns that are not requested."""
    import pyarrow as pa

    width, last, size_bytes = len(form.names), max(selection.columns.values(), default=-1), path.stat().st_size
    csv.field_size_limit(max(csv.field_size_limit(), 1 << 26))
    with open_bytes(path) as file, form.decoding.open(file) as lines:
        parsed = csv.reader(itertools.islice(lines, form.lines_above, None), delimiter=form.separator)
        padded = (row or [""] for row in parsed)
        records = (row for row in padded if len(row) == width or not _is_skipped("".join(row), form))
        numbered = itertools.islice(enumerate(records, start=1), start, None)
        try:
            while part := list(itertools.islice(numbered, BATCH_ROWS)):
                for number, row in part:
                    if len(row) <= last or any(field.strip() for field in row[width:]):
                        raise ragged_rows.ragged_row_error(path, number, len(row), width)
                    row += [""] * (width - len(row))
                columns = {at: pa.array([row[at] for _, row in part], pa.string()) for at in selection.places}
                yield columns, getattr(file, "fileobj", file).tell() / size_bytes
        except csv.Error as err:
            raise TaskError(f"cannot read {path}: {err}", hint="check for a quotation mark that is not closed") from err


def _is_skipped(line: str, form: CsvFormat) -> bool:
    """Whether a line with the wrong number of fields is blank or a comment."""
    return ragged_rows.is_blank(line, form.separator) or line.lstrip().startswith("#")


def _without_empty_rows(batch: Batch) -> Batch:
    from pyarrow import compute

    is_empty = np.ones(len(batch.rows), np.bool_)
    for values in (*batch.columns.values(), *batch.copied.values()):
        if isinstance(values, list):
            is_empty &= np.array([not words.as_text(cell) for cell in values], np.bool_)
        else:
            is_empty &= compute.binary_length(compute.ascii_trim_whitespace(values)).to_numpy() == 0
        if not is_empty.any():
            return batch
    left = np.flatnonzero(~is_empty)

    def select_rows(columns: Mapping[str, Any]) -> dict[str, Any]:
        return {
            name: [values[index] for index in left] if isinstance(values, list) else values.take(left)
            for name, values in columns.items()
        }

    return dataclasses.replace(
        batch, columns=select_rows(batch.columns), copied=select_rows(batch.copied), rows=batch.rows[left]
    )
