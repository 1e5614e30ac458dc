"""Reads CSV and similar text tables for ``open_table``; ``csv_format`` detects the format.

``pyarrow`` parses the file. It converts plainly written numbers directly, and leaves the others as strings for
``notation`` to parse.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import F64
from fl.data.tables import header, notation, parse_cache, ragged_rows
from fl.data.tables.csv_format import SEPARATORS, CsvFormat, detect_format, is_gzip, open_bytes, scan
from fl.data.tables.encodings import UNDECODABLE
from fl.data.tables.rules import ReaderArguments
from fl.data.tables.table import MARKS, Table
from fl.data.tables.words import MISSING

CHUNK_BYTES = 4 << 20
"""Chunk size; large enough for the title rows and the header."""

MAX_THREADS = 8


def read(path: Path, request: ReaderArguments) -> Table:
    """Read the requested columns of a CSV file.

    Raises:
        TaskError: If a column is missing, or a row has more or fewer fields than the header.
    """
    decoding = scan(path, request.encoding, is_lenient=request.is_lenient)
    form = detect_format(path, request.columns, request.separator, decoding, given=request.header)
    places = header.locate(path, request.columns, form.names)
    numbers = [name for name in request.numbers if request.parses_as_number(name)]
    # In a comma-separated file, a decimal comma can occur only inside quotes.
    usual: notation.Mark | None = "." if form.separator == "," else None
    options = repr((places, numbers, request.separator, request.decimal, decoding, request.header, request.is_lenient))
    parse_columns = functools.partial(_parse_columns, path, form, places, numbers, request, usual)
    table, mark, comments = parse_cache.parsed(path, options, parse_columns)
    description = [SEPARATORS.get(form.separator, repr(form.separator))]
    if mark:
        description.append(MARKS[mark])
    description.append("utf-8 with BOM" if decoding.encoding == "utf-8-sig" else decoding.encoding)
    if not form.has_header:
        description.append("no header row")
    if not decoding.is_valid:
        table = {name: _without_undecodable(values) for name, values in table.items()}
    skipped = {"title row": form.title_rows, "comment line": comments}
    left_out = [f"{number} {what}{'s' * (number > 1)}" for what, number in skipped.items() if number]
    return Table.of(path, dict(table), request, description, left_out=left_out, usual=usual)


def _parse_columns(
    path: Path,
    form: CsvFormat,
    places: dict[str, int],
    numbers: Sequence[str],
    request: ReaderArguments,
    usual: notation.Mark | None,
) -> tuple[dict[str, Any], notation.Mark | None, int]:
    """Return the columns, the decimal separator if ``pyarrow`` has parsed the numbers, and the number of comments."""
    mark, kind = _plain_numbers(form, [places[name] for name in numbers], request.decimal, usual)
    parser = _Parser(path, form, places, is_lenient=request.is_lenient)
    kinds = dict.fromkeys(numbers, kind) if kind else {}
    integer_kinds = {
        name: "int32" for name in kinds if mark and _starts_with_integers(form, places[name])
    }  # parsed a fifth faster
    plain_numbers = (integer_kinds and parser.parse(kinds | integer_kinds, mark)) or (
        kinds and parser.parse(kinds, mark)
    )
    columns = plain_numbers or parser.parse({})
    return columns, mark if plain_numbers else None, parser.comments


def _without_undecodable(values: Any) -> Any:
    import pyarrow as pa
    from pyarrow import compute

    if not pa.types.is_string(values.type):
        return values
    return compute.if_else(compute.match_substring(values, UNDECODABLE), "", values)


def _plain_numbers(
    form: CsvFormat, places: Sequence[int], given: notation.Mark | None, usual: notation.Mark | None
) -> tuple[notation.Mark | None, str | None]:
    """Return the decimal separator and type with which ``pyarrow`` can parse the numbers; no type if it cannot."""
    import pyarrow as pa

    fields = [row[place] for row in form.rows for place in places if place < len(row) and not row[place].isdecimal()]
    texts = notation.trimmed(pa.array(fields, pa.string()))
    if not notation.has_marks(texts):
        return None, "int64"  # a separator in a later row causes a fallback to strings
    mark = notation.decimal_mark([texts]) or given
    if mark is None and usual and notation.first_ambiguous(texts, besides=usual) is None:
        mark = usual
    return (mark, "float64") if mark else (None, None)


def _starts_with_integers(form: CsvFormat, place: int) -> bool:
    return all(row[place].isdecimal() and len(row[place]) < 9 for row in form.rows if place < len(row))


class _Parser:
    """Runs ``pyarrow``'s CSV reader on one file, and counts the skipped comment lines."""

    def __init__(self, path: Path, form: CsvFormat, places: dict[str, int], *, is_lenient: bool) -> None:
        self._path, self._form, self._places, self._is_lenient = path, form, places, is_lenient
        self._padded_copy: bytes | None = None
        """A comma-separated copy of the requested columns, if the file has ragged rows."""
        self._is_ragged = False
        self.comments = 0

    def parse(self, numbers: Mapping[str, str], decimal: notation.Mark | None = None) -> dict[str, Any]:
        """Parse the columns, with the types in ``numbers``; return an empty dict if a value does not fit its type."""
        import pyarrow as pa

        types = {str(place): pa.string() for place in self._places.values()}
        types |= {str(self._places[name]): getattr(pa, kind)() for name, kind in numbers.items()}
        try:
            table = self._run(types, decimal)
        except pa.ArrowInvalid:
            if self._is_ragged and self._padded_copy is None:
                self._padded_copy, self.comments = ragged_rows.columns(
                    self._path, self._form, list(self._places.values()), is_lenient=self._is_lenient
                )
                return self.parse(numbers, decimal)
            if numbers:
                return {}
            raise
        return {name: table.column(str(place)) for name, place in self._places.items()}

    def _run(self, types: dict[str, Any], decimal: notation.Mark | None) -> Any:
        import pyarrow as pa
        from pyarrow import csv as arrow

        form = self._form
        widest = max((sum(map(len, row)) + len(row) for row in form.rows), default=0)
        has_quotes = form.decoding.has_quotes or self._padded_copy is not None
        if self._padded_copy is None:
            self.comments, places, lines_above = 0, list(range(len(form.names))), form.lines_above
            encoding = "utf-8" if form.decoding.is_utf8 or not form.decoding.is_valid else form.decoding.encoding
        else:
            places, lines_above, encoding = list(self._places.values()), 0, "utf-8"

        def parse_stream(source: Any, is_first: bool = True, *, use_threads: bool = False) -> Any:
            block_bytes = 1 << 20 if use_threads and not has_quotes else 5 << 20  # a chunk is one block
            return arrow.read_csv(
                source,
                read_options=arrow.ReadOptions(
                    use_threads=use_threads,
                    block_size=max(block_bytes, 16 * widest, 16 * sum(map(len, form.names))),
                    skip_rows=lines_above if is_first else 0,
                    column_names=[str(place) for place in places],
                    encoding=encoding,
                ),
                parse_options=arrow.ParseOptions(
                    delimiter=form.separator if self._padded_copy is None else ",",
                    quote_char='"' if has_quotes else False,
                    newlines_in_values=has_quotes,
                    invalid_row_handler=self._handle_invalid_row,
                ),
                convert_options=arrow.ConvertOptions(
                    include_columns=list(types),
                    column_types=types,
                    null_values=[*MISSING, *(word.upper() for word in MISSING), "NaN", "None"],
                    strings_can_be_null=False,
                    decimal_point=decimal or ".",
                ),
            )

        if self._padded_copy is not None:
            return parse_stream(pa.BufferReader(self._padded_copy))
        if not form.decoding.is_valid:  # pyarrow has no handler for invalid bytes
            with open_bytes(self._path) as file:
                content = form.decoding.decode(file.read()).encode()
            return parse_stream(pa.BufferReader(content), use_threads=True)
        if not has_quotes and not is_gzip(self._path) and self._path.stat().st_size > CHUNK_BYTES:
            return parse(self._path, parse_stream)
        with pa.input_stream(str(self._path), compression="gzip" if is_gzip(self._path) else None) as source:
            return parse_stream(source, use_threads=True)

    def _handle_invalid_row(self, row: Any) -> str:
        """Skip blank and comment lines; fail on any other row with the wrong number of fields."""
        if ragged_rows.is_blank(row.text, self._form.separator):
            return "skip"
        if row.text.lstrip().startswith("#"):
            self.comments += 1
            return "skip"
        self._is_ragged = True
        return "error"


def parse(path: Path, parser: Callable[[Any, bool], Any]) -> Any:
    """Parse a large file in chunks, and return a ``pyarrow`` table. Every line feed must end a row.

    Parsing the whole file would hold every number twice, in the parser's blocks and in its column, and allocating fresh
    memory costs a third as much time as parsing. Here each chunk reuses the memory of an earlier one.

    Args:
        path: The file.
        parser: Parses a stream into a table. Its second argument is true for the first chunk of the file.
    """
    import pyarrow as pa

    numbers: dict[str, F64] = {}
    others: dict[str, list[Any]] = {}
    with_nulls, rows, done_bytes, all_bytes = set[str](), 0, 0, path.stat().st_size
    for table, size_bytes in _parsed(path, parser):
        start, rows, done_bytes = rows, rows + table.num_rows, done_bytes + size_bytes
        expected = int(1.25 * rows * max(1, all_bytes / done_bytes))  # untouched pages use no memory
        for name, column in zip(table.column_names, table.columns, strict=True):
            if column.type not in (pa.float64(), pa.int32()):
                others.setdefault(name, []).extend(column.chunks)
                continue
            if len(filled := numbers.setdefault(name, np.empty(0))) < rows:
                numbers[name] = np.empty(expected)
                numbers[name][:start] = filled[:start]
            if start < rows:
                blocks = [block.to_numpy(zero_copy_only=False) for block in column.chunks]
                np.concatenate(blocks, out=numbers[name][start:rows])
            if column.null_count:
                with_nulls.add(name)
    number_arrays = {name: pa.array(values[:rows], from_pandas=name in with_nulls) for name, values in numbers.items()}
    return pa.table(
        number_arrays | {name: pa.chunked_array(blocks, table[name].type) for name, blocks in others.items()}
    )


def _parsed(path: Path, parser: Callable[[Any, bool], Any]) -> Iterator[tuple[Any, int]]:
    """Yield each chunk's table and size in bytes, parsing ahead in threads so that copying leaves no core idle."""
    import pyarrow as pa

    prefetch = min(pa.cpu_count(), MAX_THREADS)
    with ThreadPoolExecutor(prefetch) as threads:
        futures: deque[tuple[Future[Any], int]] = deque()
        for piece in _pieces(path):
            futures.append((threads.submit(parser, pa.BufferReader(piece), not futures), len(piece)))
            if len(futures) > prefetch:
                table, size_bytes = futures.popleft()
                yield table.result(), size_bytes
        yield from ((table.result(), size_bytes) for table, size_bytes in futures)


def _pieces(path: Path) -> Iterator[Any]:
    import pyarrow as pa

    with path.open("rb") as lines, pa.OSFile(str(path)) as file:
        while file.tell() < file.size():
            lines.seek(file.tell() + CHUNK_BYTES)
            if not (piece := file.read_buffer(CHUNK_BYTES + len(lines.readline()))):
                return  # the file was truncated while it was being read
            yield piece
