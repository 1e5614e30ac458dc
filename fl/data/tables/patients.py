"""Finds a column that identifies patients, although neither the run file nor the owner names it.

Its values stay at the site. It is not read if the owner restricts the columns, or if records are hidden.

Shape letters: N rows.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import I64
from fl.data import data_warnings
from fl.data.column_mapping import SiteTask
from fl.data.tables import batches, parse_cache, words
from fl.data.tables.concatenated import ConcatenatedTable
from fl.data.tables.reader import Reader
from fl.data.tables.rules import ReaderArguments
from fl.data.tables.table import Table
from fl.errors import TaskError

_USUAL_NAME = re.compile(r"patient(id|no|nr|nbr|number)?|(subject|participant|person)(id|no)|pid|mrn")
_MIN_PATIENTS = 3
"""Two values are a flag, and a site with one patient has nobody else to evaluate on."""
_UNKNOWN = -1
_FINDING = "the table identifies patients but task.group is not set"
_FIX = 'set task.group to that column (fl data inspect at the site shows it), or to "" if the rows are independent'


@dataclasses.dataclass(frozen=True)
class Patients:
    """The unused column of a table, and each row's patient."""

    path: Path
    column: str
    keys_N: I64

    def repeat_in(self, rows: I64) -> bool:
        """Whether a patient has several of these rows."""
        keys = self._known(rows)
        return bool(_MIN_PATIENTS <= np.count_nonzero(np.bincount(keys)) < len(keys))

    def check_disjoint(self, training: I64, evaluation: I64) -> None:
        """Refuse a split that has one patient's rows in both sets."""
        is_shared = np.isin(self._known(evaluation), self._known(training)).any()
        if is_shared and self.repeat_in(np.concatenate([training, evaluation])):
            risk = "so one patient's rows would be used for both training and evaluation"
            message = f"{self.path} has a column {self.column} that is not used, {risk}"
            data_warnings.refuse(message, public=f"{_FINDING}, {risk}", hint=_FIX, key="task.group")

    def among(self, rows: I64) -> Patients | None:
        """Return the patients of only these rows, if one of them has several."""
        return dataclasses.replace(self, keys_N=self.keys_N[rows]) if self.repeat_in(rows) else None

    def refuse_dependence(self) -> None:
        """Refuse an analysis that would treat one patient's rows as independent."""
        risk = "so the standard errors treat one patient's rows as independent"
        message = f"{self.path} has a column {self.column} that is not used, {risk}"
        data_warnings.refuse(message, public=f"{_FINDING}, {risk}", hint=_FIX, key="task.group")

    def _known(self, rows: I64) -> I64:
        keys = self.keys_N[rows]
        known: I64 = keys[keys != _UNKNOWN]
        return known


def is_usual_name(name: object) -> bool:
    """Whether a column is named like a patient's identifier."""
    return bool(_USUAL_NAME.fullmatch(re.sub(r"[\W_]", "", str(name)).lower()))


def find(reader: Reader, table: Table, own: SiteTask) -> Patients | None:
    """Return the patients of a table that ``reader`` has opened, if an unused column lists some several times."""
    if reader.access.restricts_columns or reader.access.is_private or table.is_lenient or data_warnings.hides_records():
        return None
    parts = (table.first, table.second) if isinstance(table, ConcatenatedTable) else (table,)
    # The formats of a column that is not used cause neither a warning nor an error.
    with data_warnings.collect(), contextlib.suppress(TaskError):
        for column in filter(is_usual_name, _unused_columns(reader, table.path, own)):
            keys_N = _as_keys([_read_identifiers(reader, part, column, own) for part in parts])
            patients = Patients(table.path, column, keys_N)
            if patients.repeat_in(np.arange(table.num_rows)):
                return patients
    return None


def _unused_columns(reader: Reader, path: Path, own: SiteTask) -> Iterable[str]:
    request = ReaderArguments(
        columns=[own.of(name)[0] for name in reader.columns],
        numbers=(),
        separator=reader.separator,
        decimal=None,
        encoding=own.encoding or reader.encoding,
        header=own.header or reader.header,
        rules={},
    )

    def read() -> tuple[str, ...]:
        return next((tuple(batch.copied) for batch in batches.read_batches(path, request, None)), ())

    return parse_cache.parsed(path, repr(request), read)


def _read_identifiers(reader: Reader, table: Table, column: str, own: SiteTask) -> Any:
    """Return the column's text in each row of ``table``, as an Arrow array."""
    import pyarrow as pa

    settings: dict[str, Any] = {"encoding": reader.encoding, "separator": reader.separator, "header": reader.header}
    alone = Reader(columns=[column], verbatim=[column], **settings).open(table.path, own)
    texts = alone.texts(column)
    if pa.types.is_nested(texts.type) or pa.types.is_binary(texts.type):
        return pa.nulls(table.num_rows, pa.string())
    rows_N, own_rows = table.file_rows(), alone.file_rows()  # each table has dropped its own empty rows
    places = pa.array(np.searchsorted(own_rows, rows_N), mask=~np.isin(rows_N, own_rows))
    return texts.cast(pa.string()).take(places)


def _as_keys(parts: Sequence[Any]) -> I64:
    """Number the identifiers of consecutive tables, ignoring case."""
    import pyarrow as pa
    from pyarrow import compute

    texts = pa.chunked_array([chunk for part in parts for chunk in getattr(part, "chunks", [part])], pa.string())
    encoded = compute.utf8_lower(compute.utf8_trim_whitespace(texts)).combine_chunks().dictionary_encode()
    keys_N = np.asarray(encoded.indices.fill_null(_UNKNOWN), np.int64)
    repeated = np.flatnonzero(np.bincount(keys_N[keys_N != _UNKNOWN]) > 1)
    names = encoded.dictionary.take(repeated).to_pylist()
    missing = [key for key, name in zip(repeated, names, strict=True) if words.is_missing(name)]
    return np.where(np.isin(keys_N, missing), _UNKNOWN, keys_N)
