"""Runs a model over the rows of a source, and arranges the results as columns."""

from __future__ import annotations

import json
import math
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.data.tables.words import as_text
from fl.errors import FLError, InputError
from fl.predict.encoding import Encoder
from fl.predict.options import ReadOptions
from fl.predict.runtime import Arrays
from fl.predict.schema import Schema
from fl.predict.sources import Rows, Sources
from fl.system.installation.extras import require

Progress = Callable[[int, float], None]

_MAX_COLUMNS = 1024
"""The most values per row of one output that get a column each, or are written as CSV."""


class Scorer:
    """Scores files and columns for ``Predictor``."""

    def __init__(self, schema: Schema, encoder: Encoder, run: Callable[[Arrays], Arrays], options: ReadOptions) -> None:
        require("pyarrow", extra="serving")
        self._encoder, self._run = encoder, run
        self._sources = Sources(schema, encoder, options)
        self._text = next((spec.name for spec in schema.inputs if spec.kind == "text"), None)
        self._shapes = {spec.name: spec.shape for spec in schema.outputs}
        self._variable = [spec.name for spec in schema.inputs if -1 in spec.shape]
        # For each result column: its output, and its class if the output is split into one column per class.
        self._columns: dict[str, tuple[str, int | None]] = {}
        if schema.classes and not schema.has_probabilities:
            self._columns["label"] = "label", None
        has_class_columns = schema.has_probabilities and len(self._shapes.pop("probabilities")) == 1
        for name, prefix in (("label", "label"), ("probabilities", "probability")) if schema.has_probabilities else ():
            if has_class_columns and (name != "label" or schema.is_multilabel):
                self._columns |= {f"{prefix}_{as_text(it)}": (name, at) for at, it in enumerate(schema.classes)}
            else:
                self._columns[name] = name, None
        self._columns |= {f"output_{name}" if name in self._columns else name: (name, None) for name in self._shapes}
        if schema.has_probabilities and not has_class_columns:
            self._shapes["probabilities"] = schema.outputs[0].shape
        # The batch size bounds the memory of the activations, and the time between two progress reports.
        is_slow = self._text is not None or any(spec.shape for spec in schema.inputs) or any(self._shapes.values())
        self._step = 32 if is_slow else 2048

    def score_path(self, path: Path, progress: Progress | None = None) -> Iterator[Any]:
        """Yield Arrow tables with the copied columns, or else the row numbers, and the results.

        The results are valid only once the iterator has ended without an error.
        """
        import pyarrow as pa

        for copied, results in self._batches(path, progress):
            columns = {name: _nested(values) for name, values in self._spread(results).items()}
            yield pa.table(_renamed(copied, columns) | columns)

    def collect_path(self, path: Path, progress: Progress | None = None) -> Arrays:
        import pyarrow as pa

        copied, parts = zip(*self._batches(path, progress), strict=True)
        table, results = pa.concat_tables(map(pa.table, copied)), self._joined([*part.values()] for part in parts)
        return _renamed({name: table[name].to_numpy() for name in table.column_names}, results) | results

    def check_fits_csv(self) -> None:
        for name, shape in self._shapes.items():
            if abs(math.prod(shape)) > _MAX_COLUMNS:
                what = f"the output {name} has the shape {list(shape)} for each row, which is too large for CSV"
                raise InputError(what, hint="use --out scores.npz or --out scores.parquet")

    def _batches(self, path: Path, progress: Progress | None) -> Iterator[tuple[dict[str, Any], Arrays]]:
        count, done = 0, 0.0
        for rows in self._sources.read_path(path):
            parts, size = [], len(rows.numbers)
            for end, part in self._score(rows, path):
                parts.append(part)
                if progress:
                    progress(count + end, done + (rows.done - done) * end / size)
            count, done = count + size, rows.done
            if parts:
                copied = {name: _copied(values) for name, values in rows.copied.items()} or {"row": rows.numbers}
                yield copied, self._joined(parts)
        if not count:
            raise InputError(f"{path} has no rows")

    def collect(self, data: Any) -> Any:
        """See ``Predictor.predict``."""
        if isinstance(data, str | os.PathLike):
            return self.collect_path(Path(data))
        pandas: Any = sys.modules.get("pandas")
        is_frame = pandas is not None and isinstance(data, pandas.DataFrame)
        if not (is_frame or isinstance(data, Mapping)):
            raise InputError(f"cannot predict from a {type(data).__name__}", hint="pass a data frame, mapping or path")
        columns = [values for _, values in data.items()]
        places, batches = self._sources.read_columns([str(name) for name in data], columns)
        results = self._joined([part for rows in batches for _, part in self._score(rows, "the data")])
        if is_frame:
            results = {
                name: it if it.ndim == 1 else np.fromiter(it, object) for name, it in self._spread(results).items()
            }
        copied = _renamed({name: columns[place] for name, place in places.items()}, results)
        if is_frame:
            return pandas.DataFrame({name: values.array for name, values in copied.items()} | results, index=data.index)
        return {
            name: values if isinstance(values, np.ndarray) else np.fromiter(values, object)
            for name, values in (copied | results).items()
        }

    def _score(self, rows: Rows, where: object) -> Iterator[tuple[int, list[Any]]]:
        """Yield the number of rows done, and the result columns of the next few rows."""
        # Rows of different lengths run alone, because padding could change their results.
        ragged = [name for name in self._variable if rows.inputs[name].dtype == object]
        step = 1 if ragged else self._step
        for start in range(0, len(rows.numbers), step):
            inputs = {name: values[start : start + step] for name, values in rows.inputs.items()}
            inputs |= {name: inputs[name][0][None] for name in ragged}
            if self._text is not None:
                inputs |= self._encoder.tokenise(inputs.pop(self._text))
            outputs = self._run(inputs)
            numbers = [values.reshape(len(values), -1) for values in outputs.values() if values.dtype != object]
            if not (is_finite := np.all([np.isfinite(values).all(axis=1) for values in numbers], axis=0)).all():
                row = rows.numbers[start + np.argmin(is_finite)]
                hint = "check the row for extreme values or undefined formula terms, and whether training diverged"
                raise FLError(f"{where}: the model's output is not finite in row {row}", hint=hint)
            columns = [outputs[name] if at is None else outputs[name][:, at] for name, at in self._columns.values()]
            yield start + len(is_finite), columns

    def _joined(self, parts: Iterable[list[Any]]) -> Arrays:
        columns = list(zip(*parts, strict=True)) or [(np.empty(0),)] * len(self._columns)
        return {name: _concatenate(pieces) for name, pieces in zip(self._columns, columns, strict=True)}

    def _spread(self, results: Arrays) -> Arrays:
        """Give each element of a short vector its own column, such as ``value_0``, unless these names are taken."""
        columns: Arrays = {}
        for name, values in results.items():
            is_short = values.ndim == 2 and 0 < self._shapes.get(name, (0,))[0] <= _MAX_COLUMNS
            spread = {f"{name}_{at}": column for at, column in enumerate(values.T)} if is_short else {}
            columns |= spread if spread and spread.keys().isdisjoint(results) else {name: values}
        return columns


def _concatenate(pieces: Sequence[Any]) -> Any:
    """Join batches. Rows of different shapes become an array of arrays."""
    if len({piece.shape[1:] for piece in pieces}) > 1:
        return np.fromiter((row for piece in pieces for row in piece), object)
    return np.concatenate(pieces)


def _nested(values: Any) -> Any:
    """Return a result as an Arrow array, with a level of lists for each axis after the first."""
    import pyarrow as pa

    if values.dtype == object and isinstance(values[0], np.ndarray):
        return pa.concat_arrays([_nested(row[None]) for row in values])
    array = pa.array(values.ravel())
    for size in values.shape[:0:-1]:
        array = pa.ListArray.from_arrays(np.arange(0, len(array) + 1, size), array)
    return array


def _renamed(copied: Mapping[str, Any], results: Mapping[str, Any]) -> dict[str, Any]:
    """Add a prefix to the copied columns that have the name of a result, such as a known ``label``."""
    renamed: dict[str, Any] = {}
    for given, values in copied.items():
        name = given
        while name in results or (name != given and (name in copied or name in renamed)):
            name = f"input_{name}"
        renamed[name] = values
    return renamed


def _copied(values: Any) -> Any:
    """Return a copied column as an Arrow array. Cells become strings, so that every batch has the same type."""
    import pyarrow as pa

    if not isinstance(values, list):
        return values
    return pa.array([cell if isinstance(cell, str) else cell_text(cell) for cell in values], pa.string())


def cell_text(cell: Any) -> str | None:
    """Format a cell of any type."""
    if isinstance(cell, list | dict):
        return json.dumps(cell, ensure_ascii=False, default=str)
    return cell.hex() if isinstance(cell, bytes) else as_text(cell)
