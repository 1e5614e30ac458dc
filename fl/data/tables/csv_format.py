"""Detects the format of a CSV file for ``text``: its separator and header row.

The chosen separator and header row are those that reveal the most columns that the run file names.
"""

from __future__ import annotations

import csv
import dataclasses
import gzip
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

from fl.data.tables import encodings, header
from fl.data.tables.words import normalise

SEPARATORS = {",": "comma", ";": "semicolon", "\t": "tab", "|": "bar"}

_HEAD = 1 << 22
"""Bytes read from the start of a file to detect its format; this also limits the length of the header."""

_SAMPLE_ROWS = 300

_LINE_END = re.compile(r"\r\n|\n|\r")


@dataclasses.dataclass(frozen=True)
class CsvFormat:
    """The detected format of a CSV file."""

    decoding: encodings.Decoding
    separator: str
    lines_above: int
    """Number of lines before the first data row, including the header."""
    title_rows: int
    names: list[str]
    """The names of all columns, as written in the header."""
    rows: list[list[str]]
    """A sample of the first data rows."""
    has_header: bool = True


def is_gzip(path: Path) -> bool:
    """Whether a file is compressed, by its first bytes."""
    with path.open("rb") as file:
        return file.read(2) == b"\x1f\x8b"


def open_bytes(path: Path) -> IO[bytes]:
    """Open a file that may be compressed."""
    opened: IO[bytes] = gzip.open(path) if is_gzip(path) else path.open("rb")  # type: ignore[assignment]  # noqa: SIM115
    return opened


def scan(path: Path, encoding: str | None, *, is_lenient: bool = False) -> encodings.Decoding:
    """Apply ``encodings.scan`` to a file that may be compressed."""
    with open_bytes(path) as file:
        return encodings.scan(path, file, encoding, is_lenient=is_lenient)


def detect_format(
    path: Path,
    columns: Sequence[str],
    separator: str,
    decoding: encodings.Decoding,
    *,
    given: Sequence[str] | None = None,
) -> CsvFormat:
    """Detect the format of a CSV file.

    Args:
        path: The file.
        columns: The columns to look for.
        separator: The separator to try first.
        decoding: The result of ``scan``.
        given: The names of all columns, used if the file has no header row.

    Raises:
        TaskError: If its first line is too long, it holds only zeros, or ``task.header`` does not match it.
    """
    with open_bytes(path) as file:
        start = file.read(_HEAD // 32)
        if decoding.decode(start, is_whole=False).count("\n") <= _SAMPLE_ROWS + header.TITLE_ROWS:
            start += file.read(_HEAD - len(start))
    text = decoding.decode(start, is_whole=False)
    lines = _LINE_END.split(text, maxsplit=_SAMPLE_ROWS + header.TITLE_ROWS)
    if len(lines) == 1 and len(start) == _HEAD:
        raise header.too_many_columns_error(path, f"more than {max(text.count(mark) for mark in SEPARATORS):,}")
    del lines[_SAMPLE_ROWS + header.TITLE_ROWS :]  # the unsplit remainder
    found = []
    for mark in dict.fromkeys([separator, *SEPARATORS]):
        number, names, matches = header.best(_headers(lines, mark), columns)
        found.append((matches, len(names) > 1, mark, number, names))
        if matches == len({normalise(name) for name in columns}):
            break
    # ``max`` returns the first of equals, so the run file's separator wins a tie.
    matches, _, mark, number, names = max(found, key=lambda candidate: candidate[:2])
    has_header = not given or header.is_header(names, columns)
    if given and not has_header:
        mark, number = _without_header(path, lines, given, separator)
        names = given
    record = _Record(lines[number:], mark)
    if has_header:
        record.next()
    below = number + record.lines
    rows, titles = _rows(record), _count_titles(lines[:number])
    return CsvFormat(decoding, mark, below, titles, _fitted(list(names), rows), rows, has_header)


def _without_header(path: Path, lines: Sequence[str], names: Sequence[str], separator: str) -> tuple[str, int]:
    """Return the separator that gives one field per name, and the line at which the data begins."""
    widths = {}
    for mark in dict.fromkeys([separator, *SEPARATORS, " "]):
        rows = _rows(_Record(lines, mark))
        fitted = len(_fitted(list(names), rows))
        widths[mark] = Counter(len(row) for row in rows).most_common(1)[0][0] if rows else len(names)
        if widths[mark] == fitted:
            # Only a title is skipped: a first record with too few fields must be refused like any other.
            filled = ((number, len(row)) for number, row in _headers(lines, mark) if row and row[0][:1] != "#")
            return mark, next((number for number, count in filled if count > 1), 0)
    raise header.wrong_width(path, names, max(widths[mark] for mark in SEPARATORS))


def _rows(record: _Record) -> list[list[str]]:
    return [row for row in record.rest() if any(field.strip() for field in row) and not row[0].startswith("#")]


def _count_titles(lines: Sequence[str]) -> int:
    return sum(bool(line.strip()) and not line.lower().startswith("sep=") for line in lines)


def _headers(lines: Sequence[str], separator: str) -> Iterator[tuple[int, list[str]]]:
    for number, line in enumerate(lines[: header.TITLE_ROWS]):
        if line.strip():
            yield number, _Record(lines[number:], separator).next()


class _Record:
    """Parses lines into records with Python's ``csv`` module."""

    def __init__(self, lines: Sequence[str], separator: str) -> None:
        self._reader = csv.reader((f"{line}\n" for line in lines), delimiter=separator)

    @property
    def lines(self) -> int:
        return self._reader.line_num

    def next(self) -> list[str]:
        try:
            return next(self._reader, [])
        except csv.Error:  # a field longer than any name
            return []

    def rest(self) -> Iterator[list[str]]:
        try:
            yield from (row for row in self._reader if row)
        except csv.Error:
            return


def _fitted(names: list[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Trim or pad the header to the usual row width, if the surplus names or fields are all empty."""
    if not rows:
        return names
    width = Counter(len(row) for row in rows).most_common(1)[0][0]
    if width < len(names) and not any(name.strip() for name in names[width:]):
        return names[:width]
    if width > len(names) and not any("".join(row[len(names) :]).strip() for row in rows if len(row) == width):
        return [*names, *[""] * (width - len(names))]
    return names
