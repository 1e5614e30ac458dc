"""Runs a model over the rows of a source, and arranges the results as columns."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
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
from fl.system.extras import require

Progress = Callable[[int, float], None]


class Scorer:
    """Scores files and columns for ``Predictor``."""

    def __init__(self, schema: Schema, encoder: Encoder, run: Callable[[Arrays], Arrays], options: ReadOptions) -> None:
        require("pyarrow", extra="serving")
        self._encoder, self._run = encoder, run
        self._sources = Sources(schema, encoder, options)
        self._text = next((spec.name for spec in schema.inputs if spec.kind == "text"), None)
        probabilities = [f"probability_{as_text(name)}" for name in schema.classes]
        self._names = ["label", *probabilities] if probabilities else [schema.output]
        # The batch size bounds the memory of the activations, and the time between two progress reports.
        is_slow = self._text is not None or any(spec.shape for spec in schema.inputs)
        self._step = 32 if is_slow else 2048

    def score_path(self, path: Path, progress: Progress | None = None) -> Iterator[Any]:
        """Yield Arrow tables with the kept columns, or else the row numbers, and the results.

        The results are valid only once the iterator has ended without an error.
        """
        import pyarrow as pa

        count, done = 0, 0.0
        for rows in self._sources.read_path(path):
            parts, size = [], len(rows.numbers)
            for end, part in self._score(rows, path):
                parts.append(part)
                if progress:
                    progress(count + end, done + (rows.done - done) * end / size)
            count, done = count + size, rows.done
            if parts:
                kept = {name: _copied(values) for name, values in rows.kept.items()} or {"row": rows.numbers}
                yield pa.table(self._renamed(kept) | self._joined(parts))
        if not count:
            raise InputError(f"{path} has no rows")

    def collect(self, data: Any) -> Any:
        """See ``Predictor.predict``."""
        import pyarrow as pa

        if isinstance(data, str | os.PathLike):
            table = pa.concat_tables(self.score_path(Path(data)))
            return {name: table[name].to_numpy() for name in table.column_names}
        pandas: Any = sys.modules.get("pandas")
        is_frame = pandas is not None and isinstance(data, pandas.DataFrame)
        if not (is_frame or isinstance(data, Mapping)):
            raise InputError(f"cannot predict from a {type(data).__name__}", hint="pass a data frame, mapping or path")
        columns = [values for _, values in data.items()]
        places, batches = self._sources.read_columns([str(name) for name in data], columns)
        results = self._joined([part for rows in batches for _, part in self._score(rows, "the data")])
        kept = self._renamed({name: columns[place] for name, place in places.items()})
        if is_frame:
            return pandas.DataFrame({name: values.array for name, values in kept.items()} | results, index=data.index)
        return {
            name: values if isinstance(values, np.ndarray) else np.fromiter(values, object)
            for name, values in (kept | results).items()
        }

    def _score(self, rows: Rows, where: object) -> Iterator[tuple[int, list[Any]]]:
        """Yield the number of rows done, and the result columns of the next few rows."""
        for start in range(0, len(rows.numbers), self._step):
            inputs = {name: values[start : start + self._step] for name, values in rows.inputs.items()}
            if self._text is not None:
                inputs |= self._encoder.tokenise(inputs.pop(self._text))
            outputs = self._run(inputs)
            scores = outputs["probabilities"].T if "label" in outputs else outputs[self._names[0]][None]
            if not (is_finite := np.isfinite(scores)).all():
                row = rows.numbers[start + np.argmin(is_finite.all(axis=0))]
                hint = "check the row for extreme values, and whether the training run diverged"
                raise FLError(f"{where}: the model's output is not finite in row {row}", hint=hint)
            yield start + scores.shape[1], [outputs["label"], *scores] if "label" in outputs else [*scores]

    def _joined(self, parts: Iterable[list[Any]]) -> Arrays:
        columns = list(zip(*parts, strict=True)) or [(np.empty(0),)] * len(self._names)
        return {name: np.concatenate(pieces) for name, pieces in zip(self._names, columns, strict=True)}

    def _renamed(self, kept: Mapping[str, Any]) -> dict[str, Any]:
        """Add a prefix to the kept columns that have the name of a result, such as a known ``label``."""
        renamed: dict[str, Any] = {}
        for given, values in kept.items():
            name = given
            while name in self._names or (name != given and (name in kept or name in renamed)):
                name = f"input_{name}"
            renamed[name] = values
        return renamed


def _copied(values: Any) -> Any:
    """Return a kept column as an Arrow array. Cells become strings, so that every batch has the same type."""
    import pyarrow as pa

    if not isinstance(values, list):
        return values
    return pa.array([cell if isinstance(cell, str) else cell_text(cell) for cell in values], pa.string())


def cell_text(cell: Any) -> str | None:
    """Format a cell of any type."""
    if isinstance(cell, list | dict):
        return json.dumps(cell, ensure_ascii=False, default=str)
    return cell.hex() if isinstance(cell, bytes) else as_text(cell)
