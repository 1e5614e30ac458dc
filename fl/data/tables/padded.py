"""Finds the integers that a workbook shows with leading zeros. python-calamine returns values without their formats."""

# The file is the user's own, ElementTree loads no external entities, and Expat limits the expansion of others.
# ruff: noqa: S314

from __future__ import annotations

import posixpath
import re
import zipfile
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

_TOKEN = re.compile(r'"([^"]*)"|\\(.)|[_*].|\[[^\]$<>=]*\]|\[\$-\w+\]|(.)')
"""In a number format: a quoted text, an escaped character, spacing, a colour, a locale, or any other character."""

_TABLE, _OFFICE = (f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("table", "office"))

_Cells = Iterator[tuple[tuple[int, int], str]]


def read(path: Path, sheet: str) -> dict[tuple[int, int], str] | None:
    """Return the texts of such cells by row and column, from 0; ``None`` if the formats cannot be read, as in .xls."""
    try:
        with zipfile.ZipFile(path) as archive:
            return dict((_open_document if "content.xml" in archive.namelist() else _excel)(archive, sheet))
    except (zipfile.BadZipFile, ElementTree.ParseError, LookupError, ValueError):
        return None


def _template(code: str) -> list[str | None]:
    """Split a format such as ``00000`` or ``"P-"000-00`` into texts, and ``None`` for each digit; empty for others."""
    parts: list[str | None] = []
    for quoted, escaped, other in _TOKEN.findall(code):
        if other == ";":
            break
        if other and other in ".,%?@[Ee":
            return []
        parts.append(None if other == "0" else quoted + escaped + other.strip("#"))
    return parts if parts.count(None) > 1 else []


def _fill(template: list[str | None], number: int) -> str:
    digits = str(number).zfill(template.count(None))
    first = len(digits) - template.count(None) + 1  # the first place takes the digits that do not fit
    places = iter([digits[:first], *digits[first:]])
    return "".join(next(places) if part is None else part for part in template).strip()


def _excel(archive: zipfile.ZipFile, sheet: str) -> _Cells:
    book, links = (ElementTree.fromstring(archive.read(f"xl/{n}")) for n in ("workbook.xml", "_rels/workbook.xml.rels"))
    if "xl/styles.xml" not in archive.namelist():
        return
    styles = ElementTree.fromstring(archive.read("xl/styles.xml"))
    codes = {form.get("numFmtId"): form.get("formatCode", "") for form in styles.iterfind("{*}numFmts/{*}numFmt")}
    templates = [_template(codes.get(style.get("numFmtId"), "")) for style in styles.iterfind("{*}cellXfs/{*}xf")]
    if not any(templates):
        return
    entry = {entry.get("name"): entry for entry in book.iterfind("{*}sheets/{*}sheet")}[sheet]
    (link,) = (value for key, value in entry.items() if key.endswith("}id"))
    target = {entry.get("Id"): entry.get("Target", "") for entry in links}[link]
    with archive.open(posixpath.join("/xl", target)[1:]) as file:
        row = -1
        for _, element in ElementTree.iterparse(file):
            if not element.tag.endswith("}row"):
                continue
            row, column = int(element.get("r", row + 2)) - 1, -1
            for cell in element.iterfind("{*}c"):
                letters = cell.get("r", "").rstrip("0123456789").upper()[::-1]
                column = sum((ord(c) - 64) * 26**n for n, c in enumerate(letters)) - 1 if letters else column + 1
                template, value = templates[int(cell.get("s", 0))], cell.findtext("{*}v")
                if template and value and cell.get("t", "n") == "n" and float(value) >= 0 and float(value).is_integer():
                    yield (row, column), _fill(template, int(float(value)))
            element.clear()


def _open_document(archive: zipfile.ZipFile, sheet: str) -> _Cells:
    """An OpenDocument file stores the text of each cell beside its value."""
    tables = ElementTree.fromstring(archive.read("content.xml")).iter(f"{_TABLE}table")
    row = 0
    for element in {table.get(f"{_TABLE}name"): table for table in tables}[sheet].iter(f"{_TABLE}table-row"):
        rows, column = int(element.get(f"{_TABLE}number-rows-repeated", 1)), 0
        for cell in element:
            columns, text = int(cell.get(f"{_TABLE}number-columns-repeated", 1)), cell.findtext("{*}p", "")
            is_integer = cell.get(f"{_OFFICE}value-type") == "float" and not {*text} & {*".,"}
            if is_integer and re.sub(r"\D", "", text).lstrip("0") == cell.get(f"{_OFFICE}value", "?").lstrip("0"):
                yield from (((row + i, column + j), text) for i in range(rows) for j in range(columns) if text)
            column += columns
        row += rows
