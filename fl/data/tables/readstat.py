"""Reads SPSS, Stata and SAS files with pyreadstat, which turns user-defined missing values into NaN."""

from __future__ import annotations

import contextlib
import functools
import io
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.data.tables import cells, encodings, header, words
from fl.data.tables.rules import ColumnRules, ReaderArguments
from fl.data.tables.table import Table
from fl.errors import FaultError, TaskError
from fl.system.installation.extras import require

FORMATS = {
    ".sav": ("SPSS", "read_sav"),
    ".zsav": ("SPSS", "read_sav"),
    ".por": ("SPSS portable", "read_por"),
    ".dta": ("Stata", "read_dta"),
    ".sas7bdat": ("SAS", "read_sas7bdat"),
    ".xpt": ("SAS transport", "read_xport"),
}
"""For each suffix: the name of the format, and pyreadstat's function."""
_BYTES = "ISO-8859-1"
"""Has a letter for each byte, so a text that is read with it can be decoded afterwards."""


def read(path: Path, request: ReaderArguments) -> Table:
    """Read the requested columns of a file."""
    columns, note = read_cells(path, request)
    found = {
        name: cells.to_arrow(values, is_number=request.parses_as_number(name), is_text=request.is_text(name))
        for name, values in columns.items()
    }
    return Table.of(path, found, request, [note], usual=".")


def read_cells(
    path: Path, request: ReaderArguments, locate: Callable[[Sequence[str]], Mapping[str, int]] | None = None
) -> tuple[dict[str, list[Any]], str]:
    """Return the requested columns, or those that ``locate`` picks from the header, and a description of the format.

    Raises:
        TaskError: If pyreadstat is not installed, the file is damaged, or it lacks a column.
        FaultError: If the file states no encoding, and its texts are not valid in the declared one.
    """
    require("pyreadstat", extra="readstat")
    import pyreadstat

    form, function = FORMATS[path.suffix.lower()]
    reader = getattr(pyreadstat, function)
    if needs_decoding := _states_no_encoding(path):
        reader = functools.partial(reader, encoding=_BYTES)
    try:
        _, metadata = reader(str(path), metadataonly=True, output_format="dict")
        titles = _decoded(path, metadata.column_names, request) if needs_decoding else metadata.column_names
        places = (locate or functools.partial(header.locate, path, request.columns))(titles)
        names = {column: metadata.column_names[place] for column, place in places.items()}
        # pyreadstat recognises only a few of Stata's display formats for dates.
        stata = {code for code in metadata.original_variable_types.values() if code and code.startswith("%")}
        data, metadata = reader(
            str(path),
            usecols=list(dict.fromkeys(names.values())),
            output_format="dict",
            extra_date_formats=[code for code in stata if code.lstrip("%-").startswith(("td", "d"))],
            extra_datetime_formats=[code for code in stata if code.lstrip("%-").lower().startswith("tc")],
        )
        labels = metadata.variable_value_labels
        if needs_decoding:
            data = {name: _decoded(path, values, request) for name, values in data.items()}
            labels = {
                name: dict(zip(texts, _decoded(path, list(texts.values()), request), strict=True))
                for name, texts in labels.items()
            }
        if form.startswith("SAS") and (catalog := _catalog(path)):
            _, formats = pyreadstat.read_sas7bcat(str(catalog), output_format="dict")
            labels = {name: formats.value_labels.get(code, {}) for name, code in metadata.variable_to_label.items()}
    except (pyreadstat.ReadstatError, pyreadstat.PyreadstatError, OverflowError) as err:
        raise TaskError(f"cannot read {path}: {err}", public=f"the {form} file cannot be read") from err
    found, labelled = {}, []
    for column, name in names.items():
        values = list(data[name])
        if replacements := _labels_to_use(labels.get(name, {}), request.rules.get(column, ColumnRules())):
            values = [replacements.get(value, value) for value in values]
            labelled.append(column)
        if column.startswith("\0"):  # a column that prediction only copies
            values = _as_shown(values, metadata.original_variable_types.get(name) or "")
        found[column] = values
    return found, f"{form} with the value labels of {' and '.join(labelled)}" if labelled else form


def _states_no_encoding(path: Path) -> bool:
    """Whether a file is a SAS transport file, or from Stata 13 or earlier, which pyreadstat would read as cp1252."""
    if path.suffix.lower() != ".dta":
        return path.suffix.lower() == ".xpt"
    with contextlib.suppress(OSError), path.open("rb") as file:  # pyreadstat reports an unreadable file
        return not re.match(rb"<stata_dta><header><release>(?!117)", file.read(40))
    return False


def _decoded(path: Path, values: Sequence[Any], request: ReaderArguments) -> Sequence[Any]:
    """Decode texts that were read as ``_BYTES``, by the rules of a text file. An undecodable one is empty."""
    raw = {text: text.encode(_BYTES) for text in values if isinstance(text, str) and not text.isascii()}
    if not raw:
        return values
    lines = io.BytesIO(b"\n".join([b"", *raw.values()]))  # no text may pass for a byte order mark
    try:
        decoding = encodings.scan(path, lines, request.encoding, is_lenient=request.is_lenient)
    except FaultError as err:
        if err.code != encodings.CODE:
            raise
        raise encodings.undecodable_error(f"{path} has texts that are not {request.encoding or 'UTF-8'}") from None
    texts = {text: decoding.decode(content) for text, content in raw.items()}
    texts = {before: "" if encodings.UNDECODABLE in text else text for before, text in texts.items()}
    return [texts.get(value, value) for value in values]


def _as_shown(values: list[Any], form: str) -> list[Any]:
    """Apply a display format with leading zeros: ``N5`` in SPSS, ``Z5.`` in SAS, or ``%05.0f`` in Stata."""
    if not (match := re.fullmatch(r"(?:N|Z|%0)(\d{1,2})(?:\.0?)?[fg]?", form)):
        return values
    return [f"{int(v):0{match[1]}}" if isinstance(v, int | float) and v % 1 == 0 else v for v in values]


def _catalog(path: Path) -> Path | None:
    """Return the catalogue file next to a SAS dataset, which holds its value labels."""
    candidates = (path.with_suffix(".sas7bcat"), path.with_name("formats.sas7bcat"))
    return next((candidate for candidate in candidates if candidate.is_file()), None)


def _labels_to_use(labels: Mapping[Any, str], rules: ColumnRules) -> Mapping[Any, str]:
    """Return a column's value labels if the settings name its labels rather than its codes.

    Only the file's metadata decides, so that no record changes how another record is read.
    """
    if not (rules.listed or rules.is_yes_no):
        return {}
    find = words.value_matcher(rules.listed, is_number=True)

    def is_named(value: Any) -> bool:
        text = rules.recode(str(words.as_text(value)), is_number=not isinstance(value, str))
        return text is not None and (words.parse_boolean(text) if rules.is_yes_no else find(text)) is not None

    by_label, by_code = sum(map(is_named, labels.values())), sum(map(is_named, labels))
    # A tie goes to the labels in a yes/no column, because 1 may be labelled "no".
    if by_label > by_code or (rules.is_yes_no and by_label == by_code > 0):
        texts = {code: str(words.as_text(code)) for code in labels}
        return {
            code: label for code, label in labels.items() if rules.recode(texts[code], is_number=True) is texts[code]
        }
    return {code: "" for code, label in labels.items() if rules.recode(label) is None}
