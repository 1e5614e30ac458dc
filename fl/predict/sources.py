"""Reads the inputs of batch prediction: tables, columns in memory, image and text files, and NumPy arrays."""

from __future__ import annotations

import collections
import dataclasses
import functools
import itertools
import json
import os
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import I64
from fl.data import data_warnings
from fl.data.column_mapping import OwnColumn
from fl.data.images import decoding, folders
from fl.data.tables import Table, files, header, words
from fl.data.tables.batches import BATCH_ROWS, Batch, Selection, read_batches
from fl.data.tables.csv_format import detect_format, scan
from fl.data.tables.features import read_feature
from fl.data.tables.row_reader import RowReader
from fl.data.tables.rules import ColumnRules, ReaderArguments
from fl.data.texts import normalise_text, read_texts
from fl.errors import InputError, TaskError
from fl.predict.encoding import Encoder, decode_image, encode_tensor
from fl.predict.manifest import Input
from fl.predict.options import ReadOptions
from fl.predict.schema import Schema
from fl.system.text import counted

MAX_TEXT_BYTES = 1 << 24
"""The largest ``.txt`` file that is scored as one text."""

_SLOW_BATCH_ROWS = 32
"""The batch size for images and texts, which take milliseconds per row."""

_IN_MEMORY = Path("the data")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Rows:
    """Consecutive rows that are ready for the model."""

    inputs: Mapping[str, Any]
    """An array for each input of the manifest; a text is not yet tokenised."""

    copied: Mapping[str, Any]
    """The columns to copy to the result: Arrow arrays or lists."""

    numbers: I64
    """The position of each row in the input, counted from 1."""

    done: float
    """The estimated fraction of the input that ends with these rows."""


class Sources:
    """Reads each kind of input for one model."""

    def __init__(self, schema: Schema, encoder: Encoder, options: ReadOptions) -> None:
        self._schema, self._encoder, self._options = schema, encoder, options
        self._encoding = options.encoding or options.mapping.encoding
        self._frame_choice = options.frames or schema.settings.frames
        self._kinds = [spec.kind for spec in schema.inputs]
        self._wanted = [OwnColumn(options.mapping.of(name)[0], name) for name in schema.names]
        recodable = [name for name in schema.names if name not in schema.reader.verbatim]
        self._rules = {name: schema.reader.rules(name, options.mapping) for name in recodable}
        self._rules |= {spec.name: ColumnRules(is_text=True) for spec in schema.inputs if spec.kind == "text"}

    def read_path(self, path: Path) -> Iterator[Rows]:
        """Read a file or folder.

        Raises:
            InputError: If it is unreadable or does not fit the model.
        """
        try:
            if not (path.is_file() or path.is_dir()):
                raise InputError(f"{path} is not a regular file" if path.exists() else f"there is no {path}")
            if self._kinds == ["image"]:
                yield from self._images(path)
            elif "tensor" in self._kinds and {*self._kinds} <= {"tensor", "number"}:
                yield from self._json(path) if path.suffix.lower() in files.JSON else self._arrays(path)
            elif {"image", "tensor"} & {*self._kinds}:
                what = f"no file format holds the model's inputs {', '.join(self._schema.names)}"
                raise InputError(what, hint="pass a mapping to Predictor.predict, or use fl model serve")
            elif self._kinds == ["text"] and (texts := self._text_files(path)):
                yield from self._documents(path, texts)
            elif self._kinds == ["text"] and self._is_plain_text(path):
                yield from self._lines(path)
            else:
                table = files.find(path, "the input")
                batches = read_batches(table, self._request(), self._options.keep, optional=self._schema.target)
                yield from self._convert(table, batches)
        except OSError as err:
            raise InputError(f"cannot read {err.filename or path}: {err.strerror or err}") from err

    def read_columns(self, names: Sequence[str], columns: Sequence[Any]) -> tuple[Mapping[str, int], Iterator[Rows]]:
        """Read columns in memory. Return the position of each column to keep, and the rows.

        Raises:
            InputError: If they do not fit the model.
        """
        selection = Selection.of(_IN_MEMORY, names, self._wanted, self._options.keep)
        for name, place in (*selection.columns.items(), *selection.copied.items()):
            values = columns[place]
            if isinstance(values, str | bytes | Mapping) or not hasattr(values, "__len__"):
                raise InputError(f"column {name} must be a list with one value per row")
            if len(values) != (count := len(columns[selection.places[0]])):
                raise InputError(f"column {name} has {counted(len(values), 'row')}, but another column has {count}")
        given = {name: columns[place] for name, place in selection.columns.items()}
        arrays = {
            spec.name: self._array(spec, given.pop(spec.name))
            for spec in self._schema.inputs
            if spec.kind in ("image", "tensor")
        }
        cells = {name: _cells(values) for name, values in given.items()}
        batch = Batch(columns=cells, copied={}, rows=np.arange(1, count + 1))
        return selection.copied, self._convert(_IN_MEMORY, iter([batch]), arrays) if count else iter(())

    def _request(self) -> ReaderArguments:
        settings = self._schema.settings
        return ReaderArguments(
            columns=self._wanted,
            numbers=self._schema.reader.numbers,
            separator=settings.separator,
            decimal=self._options.decimal or settings.decimal,
            encoding=self._encoding,
            header=self._options.mapping.header or settings.header,
            rules=self._rules,
        )

    def _convert(self, path: Path, batches: Iterator[Batch], arrays: Mapping[str, Any] | None = None) -> Iterator[Rows]:
        """Convert the cells of a table; ``arrays`` are the inputs that need no conversion."""
        options, order = self._options, self._options.date_order
        reader = RowReader(
            path=path,
            rules=self._rules,
            factors={name: options.mapping.of(name)[1] for name in self._schema.names},
            decimal=options.decimal or self._schema.settings.decimal,
            is_decimal_certain=options.decimal is not None,
            date_order=order and ("day first" if order == "day-first" else "month first"),
        )
        unknown: collections.Counter[str] = collections.Counter()
        for batch in batches:
            inputs = dict(arrays or {})
            for spec in (spec for spec in self._schema.inputs if spec.name in batch.columns):
                dtype = object if spec.kind == "text" else np.float64
                inputs[spec.name] = reader.read(batch, spec.name, functools.partial(_read_input, spec), dtype)
                if spec.kind == "category":
                    unknown[spec.name] += int((inputs[spec.name] == len(spec.values)).sum())
            yield Rows(inputs=inputs, copied=batch.copied, numbers=batch.rows, done=batch.done)
        reader.finish()
        for name, count in (+unknown).items():
            what = f"column {name} has values that are not among the model's categories"
            data_warnings.warn(f"{path}: {what} in {count:,} row{'s' * (count > 1)}; they count as other", public=what)

    def _array(self, spec: Input, values: Any) -> Any:
        """Convert a column of images or tensors."""
        if -1 in spec.shape and getattr(values, "ndim", 1) == 1:  # the rows may differ in length
            return np.fromiter((encode_tensor(spec, [it], row)[0] for row, it in enumerate(values, 1)), object)
        if spec.kind == "tensor":
            return encode_tensor(spec, values if isinstance(values, np.ndarray) else list(values))
        settings = self._schema.settings
        images = []
        for row, value in enumerate(values, start=1):
            if isinstance(value, str | os.PathLike):
                if len(frames := self._frames(Path(value))) > 1:
                    raise InputError(f"{value} has several frames", hint="pass its path itself for one row per frame")
                images.append(decode_image(spec, settings, Path(value), frames[0], _refuse_frames))
            else:
                images += self._encoder.parse(spec, [value], first_row=row)
        return np.array(images, spec.dtype)

    def _frames(self, path: Path) -> Sequence[int | None]:
        frames = self._frame_choice
        return decoding.list_frames(path) if frames == "all" else [decoding.choose_frame(path, frames)]

    def _images(self, path: Path) -> Iterator[Rows]:
        (spec,), settings = self._schema.inputs, self._schema.settings
        self._check_nothing_copied(path)
        skipped: collections.Counter[str] = collections.Counter()
        if path.is_dir():
            places = (file.relative_to(path).parts for _, file in folders.walk(path, (), skipped))
            names = sorted(
                "/".join(place) for place in places if not folders.is_excluded(place, settings.exclude or ())
            )
            folder = path
        else:
            names, folder = [path.name], path.parent
        if not names:
            raise InputError(f"{path} has no images", hint=f"supported: DICOM, {', '.join(decoding.SUFFIXES)}")
        del skipped["system file(s)"]
        if skipped:
            kinds = ", ".join(f"{count} {kind}" for kind, count in skipped.most_common())
            data_warnings.warn(f"{path}: skipped files that are not images: {kinds}", public="files were skipped")
        examples = ((at, frame) for at, name in enumerate(names) for frame in self._frames(folder / name))
        start = 0
        while part := list(itertools.islice(examples, _SLOW_BATCH_ROWS)):
            images = [decode_image(spec, settings, folder / names[at], frame, _refuse_frames) for at, frame in part]
            copied: dict[str, list[Any]] = {"file": [_printable(names[at]) for at, _ in part]}
            if self._frame_choice == "all":
                copied["frame"] = [frame for _, frame in part]
            numbers, done = np.arange(start + 1, start + 1 + len(part)), (part[-1][0] + 1) / len(names)
            yield Rows(inputs={spec.name: np.stack(images)}, copied=copied, numbers=numbers, done=done)
            start += len(part)

    def _json(self, path: Path) -> Iterator[Rows]:
        """Read tensors from an object of columns, or from rows that are objects or, for one input, nested lists."""
        text = _read_text(path, self._encoding)
        try:
            is_lines = path.suffix.lower() != ".json"
            found = [json.loads(line) for line in text.split("\n") if line.strip()] if is_lines else json.loads(text)
        except (ValueError, RecursionError):
            raise InputError(f"{path} is not valid JSON", hint="a file with one row per line ends in .jsonl") from None
        if isinstance(found, list) and found and all(isinstance(row, dict) for row in found):
            found = {name: [row.get(name) for row in found] for name in dict.fromkeys(itertools.chain(*found))}
        columns = found if isinstance(found, dict) else {self._schema.names[0]: found}
        values = list(columns.values())
        places, batches = self.read_columns(list(columns), values)
        for rows in batches:
            yield dataclasses.replace(rows, copied={name: values[place] for name, place in places.items()}, done=1.0)

    def _arrays(self, path: Path) -> Iterator[Rows]:
        names = self._schema.names
        self._check_nothing_copied(path)
        try:
            found = np.load(path, mmap_mode="r", allow_pickle=False)
            if isinstance(found, np.ndarray):
                arrays = {names[0]: found}
            else:
                with found:
                    arrays = {name: found[name] for name in names if name in found}
        except (ValueError, EOFError, IsADirectoryError, zipfile.BadZipFile):
            hint = f"the model needs a .npy, .npz or .json file with {', '.join(names)}"
            raise InputError(f"{path} is not a NumPy file of numbers", hint=hint) from None
        if missing := [name for name in names if name not in arrays]:
            raise InputError(f"{path} has no array {', '.join(missing)}")
        if len(lengths := {array.shape[:1] for array in arrays.values()}) > 1 or () in lengths:
            raise InputError(f"the arrays in {path} do not have one entry per row")
        count = len(arrays[names[0]])
        step = max(1, min(BATCH_ROWS, (1 << 18) // max(1, *(array[:1].size for array in arrays.values()))))
        for start in range(0, count, step):
            end = min(count, start + step)
            inputs = {s.name: encode_tensor(s, arrays[s.name][start:end], start + 1) for s in self._schema.inputs}
            yield Rows(inputs=inputs, copied={}, numbers=np.arange(start + 1, end + 1), done=end / count)

    def _text_files(self, path: Path) -> list[str]:
        """List the ``.txt`` files below a folder."""
        if not path.is_dir():
            return []
        found = (file.relative_to(path) for file in path.rglob("*.[tT][xX][tT]") if file.is_file())
        names = sorted(file.as_posix() for file in found if not any(map(folders.is_system_file, file.parts)))
        tables = (*files.PARQUET, *files.JSON, *files.WORKBOOKS, ".csv", ".tsv", ".gz")
        if names and (table := next((file for file in path.iterdir() if file.suffix.lower() in tables), None)):
            what = f"{path} has both .txt files and the table {table.name}"
            raise InputError(what, hint="name the table, or move it out of the folder")
        return names

    def _documents(self, folder: Path, names: Sequence[str]) -> Iterator[Rows]:
        self._check_nothing_copied(folder)
        for start in range(0, len(names), _SLOW_BATCH_ROWS):
            part = names[start : start + _SLOW_BATCH_ROWS]
            texts = np.array([_read_document(folder / name, self._encoding) for name in part], object)
            yield Rows(
                inputs={self._schema.names[0]: texts},
                copied={"file": [_printable(name) for name in part]},
                numbers=np.arange(start + 1, start + 1 + len(part)),
                done=(start + len(part)) / len(names),
            )

    def _is_plain_text(self, path: Path) -> bool:
        """Whether a file is a ``.txt`` file whose first line does not name the model's column."""
        if path.suffix.lower() != ".txt" or not path.is_file() or self._request().header:
            return False
        form = detect_format(path, self._wanted, ",", scan(path, self._encoding))
        return form.title_rows > 0 or not header.is_header(form.names, self._wanted)

    def _lines(self, path: Path) -> Iterator[Rows]:
        self._check_nothing_copied(path)
        with path.open("rb") as file, scan(path, self._encoding).open(file, newline=None) as lines:
            numbered = ((number, line.rstrip("\n")) for number, line in enumerate(lines, start=1) if line.strip())
            while part := list(itertools.islice(numbered, _SLOW_BATCH_ROWS)):
                texts = np.array([normalise_text(line) for _, line in part], object)
                numbers, done = np.array([number for number, _ in part]), file.tell() / path.stat().st_size
                yield Rows(inputs={self._schema.names[0]: texts}, copied={}, numbers=numbers, done=done)

    def _check_nothing_copied(self, path: Path) -> None:
        if self._options.keep:
            raise InputError(f"{path} is not a table, so it has no column {self._options.keep[0]} to keep")


def _read_input(spec: Input, table: Table) -> Any:
    """Read an input with the code of training and evaluation."""
    if spec.kind == "text":
        values: Any = read_texts(table, spec.name, np.arange(table.num_rows))
        is_missing = np.array([not text.strip() for text in values], np.bool_)
    else:
        values = read_feature(table, spec.name, spec.kind, spec.values, spec.origin)
        is_missing = np.isnan(values) & (not spec.is_optional)
        if spec.is_strict and (is_unlisted := values == len(spec.values)).any():
            row = table.row(int(np.argmax(is_unlisted)))
            what = f"column {spec.name} has a value in row {row} that is not among the model's categories"
            listed = ", ".join(str(words.as_text(value)) for value in spec.values[:20])
            raise TaskError(f"{table.path}: {what}", hint=f"the model has coefficients only for {listed}", public=what)
        if spec.is_positive and (is_invalid := values <= 0).any():
            what = f"column {spec.name} has a number in row {table.row(int(np.argmax(is_invalid)))} that is not above 0"
            raise TaskError(f"{table.path}: {what}", hint="correct it, or delete the row", public=what)
    if is_missing.any():
        hint = "fill it or delete the row, because this model does not impute missing values"
        raise table.empty(spec.name, int(np.argmax(is_missing)), hint=hint)
    return values


def _cells(values: Any) -> Any:
    """Return a column in memory as an Arrow array if it has one type, otherwise as a list."""
    import pyarrow as pa

    if isinstance(values, pa.Array | pa.ChunkedArray):
        return values
    if hasattr(values, "dtype") and str(values.dtype) != "object" and getattr(values, "ndim", 1) == 1:
        try:
            return pa.array(values, from_pandas=True)
        except pa.ArrowException:  # categories of several types
            pass
    if hasattr(values, "isna"):  # pandas has missing values of its own
        return [None if is_missing else cell for cell, is_missing in zip(values, values.isna(), strict=True)]
    return list(values)


def _refuse_frames(path: Path) -> None:
    raise InputError(f"{path} has several pages or frames", hint="choose with --frames first, middle or all")


def _read_text(path: Path, encoding: str | None) -> str:
    return scan(path, encoding).decode(path.read_bytes())


def _read_document(path: Path, encoding: str | None) -> str:
    if path.stat().st_size > MAX_TEXT_BYTES:
        raise TaskError(f"{path} is larger than {MAX_TEXT_BYTES >> 20} MiB", hint="split it, or remove it")
    text = normalise_text(_read_text(path, encoding))
    if not text.strip():
        raise TaskError(f"{path} is empty", hint="fill it, or remove it")
    return text


def _printable(name: str) -> str:
    """Escape the bytes of a file name that are not UTF-8."""
    return os.fsencode(name).decode(errors="backslashreplace")
