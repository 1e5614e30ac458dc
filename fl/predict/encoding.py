"""Converts the values of a request to graph inputs, with the code that reads tables.

Categories and yes/no values go through the functions that training uses. Numbers and dates in text go through
``RowReader``, as the cells of a JSON file do in ``fl model predict``. A request with only typed numbers and ISO 8601
dates has no notation to resolve, and needs no pyarrow. No error quotes a value, because errors are logged and sent to
clients.

Shape letters: N rows, T tokens.
"""

from __future__ import annotations

import datetime
import functools
import io
import math
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.data.column_mapping import SiteTask
from fl.data.images import decoding, dicom
from fl.data.images.pixels import MemoryFile, Source
from fl.data.tables import days, words
from fl.data.tables.batches import Batch
from fl.data.tables.features import read_feature
from fl.data.tables.row_reader import RowReader
from fl.data.tables.rules import ColumnRules
from fl.data.texts import normalise_text
from fl.errors import InputError, TaskError
from fl.predict.manifest import Input, fits
from fl.predict.runtime import Arrays
from fl.predict.schema import SCALAR_KINDS, TOKEN_INPUTS, Schema, Settings
from fl.system.error_details import (
    BadCell,
    UnreadableImage,
    detail_of,
)
from fl.system.installation.extras import require
from fl.system.text import counted

MAX_REQUEST_PIXELS = 25_000_000
"""The largest image in a request. A small file can decompress to more memory than a model server has."""

_FORMATS = {"PNG": ".png", "JPEG": ".jpg", "TIFF": ".tif", "BMP": ".bmp", "GIF": ".gif", "WEBP": ".webp"}
_FORMATS |= {"PPM": ".ppm", "JPEG2000": ".jp2", "AVIF": ".avif"}
"""The formats that Pillow may try on a request. Some of its others run external programs."""

_MAX_CELL_CHARS = 256
"""The longest number or date. The patterns of dates take quadratic time."""

_NOT_A = {
    "number": "has a value that is not a number",
    "date": "has a value that is not an ISO 8601 date, such as 2024-03-01, or a date in another known format",
}
_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d(?::?\d\d)?)?)?", re.ASCII)


class _InvalidValueError(Exception):
    """A value that an input does not accept. The argument completes "input NAME …"."""


class _NotationError(Exception):
    """A number or date that only ``RowReader`` can parse."""


class Encoder:
    """Encodes the requests for one model.

    Args:
        schema: The model's inputs.
        tokenizer: The ``tokenizer.json`` of a text model.

    Raises:
        InputError: If a text model has no valid tokenizer.
    """

    def __init__(self, schema: Schema, tokenizer: str | None) -> None:
        self._schema, self._names = schema, frozenset(schema.names)
        scalars = [spec.name for spec in schema.inputs if spec.kind in SCALAR_KINDS]
        self._rules = {name: schema.reader.rules(name, SiteTask()) for name in scalars}
        self._parsers = {spec.name: self._parser(spec) for spec in schema.inputs if spec.kind != "tensor"}
        has_text = any(spec.kind == "text" for spec in schema.inputs)
        self._tokenizer = _load_tokenizer(tokenizer or "", schema.settings) if has_text else None

    def encode(self, columns: Mapping[str, Any]) -> Arrays:
        """See ``Predictor.encode``."""
        if columns.keys() != self._names:
            raise self._wrong_names(columns)
        try:
            return self._encode(columns, {})
        except _NotationError:
            return self._encode(columns, self._read_as_table(columns))

    def _encode(self, columns: Mapping[str, Any], read: Mapping[str, list[float]]) -> Arrays:
        encoded: Arrays = {}
        first, rows = self._schema.names[0], None
        for spec in self._schema.inputs:
            if spec.kind == "tensor":
                values: Any = encode_tensor(spec, columns[spec.name])
                encoded[spec.name] = values
            else:
                values = read.get(spec.name) or _parse_each(
                    spec, self._parsers[spec.name], self._cells(spec, columns[spec.name])
                )
                if spec.kind == "text":
                    encoded |= self.tokenise(values)
                else:
                    encoded[spec.name] = np.array(values, np.float64 if spec.kind in SCALAR_KINDS else spec.dtype)
            if rows is None:
                rows = len(values)
            if len(values) != rows:
                raise InputError(f"input {spec.name} has {counted(len(values), 'row')}, but input {first} has {rows}")
        if not rows:
            raise InputError(f"input {first} has no rows")
        return encoded

    def tokenise(self, texts: Sequence[str]) -> Arrays:
        """Return the tokens of normalised texts and their mask, shape ``(N, T)``, padded on the right."""
        assert self._tokenizer is not None
        rows = [self._tokenizer.encode(text).ids for text in texts]
        ids_NT, mask_NT = np.zeros((2, len(rows), max(map(len, rows), default=0)), np.int64)
        for index, ids in enumerate(rows):
            ids_NT[index, : len(ids)], mask_NT[index, : len(ids)] = ids, 1
        return dict(zip(TOKEN_INPUTS, (ids_NT, mask_NT), strict=True))

    def parse(self, spec: Input, values: Any, first_row: int = 1) -> list[Any]:
        """Parse the values of one input that is not a tensor."""
        try:
            return _parse_each(spec, self._parsers[spec.name], self._cells(spec, values, first_row), first_row)
        except _NotationError:
            return self._read_as_table({spec.name: values}, first_row)[spec.name]

    def _cells(self, spec: Input, values: Any, first_row: int = 1) -> Sequence[Any]:
        """Return an input as one Python value for each row."""
        rules = self._rules.get(spec.name)
        is_date = spec.kind == "date"
        has_codes = bool(rules and len(rules.codes)) and not is_date
        if isinstance(values, np.ndarray):
            if values.ndim != 1 and values.shape[1:] != (1,):
                raise InputError(f"input {spec.name} has the shape {list(values.shape)}, but needs one value per row")
            values = (values.astype("datetime64[us]") if values.dtype.kind == "M" else values).ravel()
            values = values if (has_codes or is_date) and values.dtype.char in "ef" else values.tolist()
        elif not isinstance(values, list | tuple):
            raise InputError(f"input {spec.name} must be a list with one value per row")
        cells = list(values)
        for narrow in {*map(type, cells)} & {np.float16, np.float32} if has_codes else ():
            rows = [row for row, cell in enumerate(cells) if type(cell) is narrow]
            wide, is_ambiguous = self._rules[spec.name].widen(np.array([cells[row] for row in rows]))
            if is_ambiguous.any():
                what = f"has a rounded code that fits two categories in row {first_row + rows[is_ambiguous.argmax()]}"
                raise InputError(f"input {spec.name} {what}", hint="send it as BYTES, INT64 or FP64")
            for row, value in zip(rows, wide.tolist(), strict=True):
                cells[row] = value
        return cells

    def _read_as_table(self, columns: Mapping[str, Any], first_row: int = 1) -> dict[str, list[float]]:
        """Parse all numbers and dates together, because one column can confirm the notation of another."""
        require("pyarrow", extra="serving")
        reader = RowReader(path=Path("request"), rules=self._rules, factors={}, decimal=self._schema.settings.decimal)
        specs = {s.name: s for s in self._schema.inputs if s.kind in ("number", "date") and s.name in columns}
        read = {}
        try:
            for name, spec in specs.items():
                cells = [
                    _table_cell(spec, cell, row) for row, cell in enumerate(self._cells(spec, columns[name]), first_row)
                ]
                batch = Batch(columns={name: cells}, copied={}, rows=first_row + np.arange(len(cells)))
                convert = functools.partial(read_feature, column=name, kind=spec.kind, origin=spec.origin)
                read[name] = _parse_each(spec, float, reader.read(batch, name, convert).tolist(), first_row)
            reader.finish()
        except TaskError as err:
            bad_cell = detail_of(err, BadCell)
            if bad_cell is None:
                raise InputError(f"input {spec.name} {_NOT_A[spec.kind]}") from None
            spec = specs.get(bad_cell.column, spec)
            what = {"ambiguous": f"has an ambiguous {spec.kind}", "not_finite": "has a number that is not finite"}
            problem = f"{what.get(bad_cell.problem, _NOT_A[spec.kind])} in row {bad_cell.row}"
            hint = "send numbers as FP64, and dates as 2024-03-01" if bad_cell.problem == "ambiguous" else None
            raise InputError(f"input {spec.name} {problem}", hint=hint) from None
        return read

    def _parser(self, spec: Input) -> Callable[[Any], Any]:
        if spec.kind == "text":
            return self._parse_text
        if spec.kind == "image":
            return lambda value: _parse_image(spec, self._schema.settings, value)
        rules = self._rules[spec.name]
        if spec.kind == "number":
            return _number_parser(rules)
        return _date_parser(spec, rules) if spec.kind == "date" else _choice_parser(spec, rules)

    def _parse_text(self, value: Any) -> str:
        text = normalise_text(_scalar(value))
        if not text.strip():
            raise _InvalidValueError("has an empty text")
        try:
            text.encode()
        except UnicodeEncodeError:  # JSON can hold half of a surrogate pair
            raise _InvalidValueError("has a text that is not valid Unicode") from None
        return text

    def _wrong_names(self, columns: Mapping[str, Any]) -> InputError:
        hint = f"the model's inputs are {', '.join(self._schema.names)}"
        if missing := [name for name in self._schema.names if name not in columns]:
            return InputError(f"input {', '.join(missing)} is missing", hint=hint)
        extra = next(name for name in columns if name not in self._names)
        return InputError(f"the model has no input {str(extra)[:80]!r}", hint=hint)


def encode_tensor(spec: Input, values: Any, first_row: int = 1) -> npt.NDArray[Any]:
    """Convert an array or nested lists to the input's type, shape ``(N, *spec.shape)``.

    Raises:
        InputError: If the shape differs, or a value is not finite or does not fit the type.
    """
    wanted = f"numbers of the shape {[-1, *spec.shape]}"
    try:
        given = np.asarray(values)
    except ValueError:
        raise InputError(f"input {spec.name} must be {wanted}") from None
    if given.dtype.kind not in "biuf":
        raise InputError(f"input {spec.name} must be {wanted}")
    if given.ndim == 0 or not fits(given.shape[1:], spec.shape):
        raise InputError(f"input {spec.name} has the shape {list(given.shape)}, but must be {wanted}")
    with np.errstate(invalid="ignore", over="ignore"):
        tensor = np.ascontiguousarray(given, spec.dtype)
    is_valid = (
        np.isfinite(tensor) | (np.isnan(tensor) & spec.is_optional) if tensor.dtype.kind == "f" else tensor == given
    )
    if spec.num_indices:
        is_valid &= (tensor >= 0) & (tensor < spec.num_indices)
    if not is_valid.all():
        row = first_row + int(np.argmin(is_valid.reshape(len(tensor), -1).all(axis=1)))
        valid = f"an index from 0 to {spec.num_indices - 1}" if spec.num_indices else f"a finite {spec.dtype}"
        raise InputError(f"input {spec.name} has a value that is not {valid} in row {row}")
    return tensor


def decode_image(
    spec: Input,
    settings: Settings,
    source: Source,
    frame: int | None,
    on_unread_frames: Callable[[Any], None] | None = None,
) -> npt.NDArray[Any]:
    """Decode one frame of an image as training does, in the input's shape and type.

    Raises:
        TaskError: If it is unreadable.
    """
    channels, size, _ = spec.shape
    values = decoding.load(
        source,
        size,
        1 if channels == 1 else 3,
        window=settings.window,
        ground=settings.ground,
        frame=frame,
        on_unread_frames=on_unread_frames,
    )
    return np.asarray(np.rint(values) if spec.dtype == "uint8" else values, spec.dtype)


def _parse_each(spec: Input, parse: Callable[[Any], Any], values: Sequence[Any], first_row: int = 1) -> list[Any]:
    """Parse values, and check that the model accepts them."""
    is_required = spec.kind in SCALAR_KINDS and not spec.is_optional
    parsed: list[Any] = []
    try:
        for value in values:
            result = parse(value)
            if is_required and result != result:
                raise _InvalidValueError("has a missing value, which this model does not impute,")
            if spec.is_positive and result <= 0:
                raise _InvalidValueError("has a number that is not above 0")
            parsed.append(result)
    except _InvalidValueError as err:
        raise InputError(f"input {spec.name} {err} in row {first_row + len(parsed)}") from None
    return parsed


def _table_cell(spec: Input, value: Any, row: int) -> Any:
    """Return a number or date as a cell that Arrow can hold."""
    if isinstance(value, np.float16 | np.float32):
        return value
    try:
        value = _scalar(value)
        if isinstance(value, str) and len(value := value.strip()) > _MAX_CELL_CHARS:
            raise _InvalidValueError(_NOT_A[spec.kind])
    except _InvalidValueError as err:
        raise InputError(f"input {spec.name} {err} in row {row}") from None
    return str(value).encode(errors="backslashreplace").decode() if isinstance(value, str | datetime.date) else value


def _scalar(value: Any) -> Any:
    """Return a value as a string, a number, a date or ``None``."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            raise _InvalidValueError("has a value that is not UTF-8") from None
    if value is None or isinstance(value, str | int | float | datetime.date):
        return value
    raise _InvalidValueError("has a list or an object instead of a value")


def _number_parser(rules: ColumnRules) -> Callable[[Any], float]:
    codes = rules.number_codes

    def parse(value: Any) -> float:
        if type(value) is not float:
            value = _scalar(value)
            if not (value is None or isinstance(value, int | float)):
                raise _NotationError
            try:
                value = math.nan if value is None else float(value)
            except OverflowError:
                value = math.inf
        if math.isinf(value):
            raise _InvalidValueError("has a number that is not finite")
        return codes.get(value, value) if codes else value  # type: ignore[no-any-return]

    return parse


def _choice_parser(spec: Input, rules: ColumnRules) -> Callable[[Any], float]:
    """Return the parser of a category or a yes/no input."""
    indexers = {
        is_number: words.category_indexer(spec.values, is_number=is_number)
        if spec.kind == "category"
        else words.yes_no_value
        for is_number in (False, True)
    }

    def parse(value: Any) -> float:
        value = _scalar(value)
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        text = words.as_text(value)
        text = None if text is None else rules.recode(text, is_number=is_number)
        index = math.nan if text is None else indexers[is_number](text)
        if index == -1:
            raise _InvalidValueError("has a value that is neither yes nor no")
        if spec.is_strict and index == len(spec.values):
            raise _InvalidValueError("has a value that is not among the model's categories")
        return index

    return parse


def _date_parser(spec: Input, rules: ColumnRules) -> Callable[[Any], float]:
    origin = (datetime.date.fromisoformat(spec.origin) - days.EPOCH).days
    missing_days = rules.missing_days

    def parse(value: Any) -> float:
        given = words.as_text(_scalar(value))
        text = None if given is None else rules.recode(given)
        if text is None or words.is_missing(text):
            return math.nan
        if not _ISO_DATE.fullmatch(text):
            raise _NotationError
        day, time_us, _ = days.parse(text, None)
        if math.isinf(day) or math.isnan(time_us):
            raise _InvalidValueError(_NOT_A["date"])
        if math.isnan(day) or day in missing_days:
            return math.nan
        return float((int(day) - origin) * days.DAY_US + int(time_us)) / days.DAY_US

    return parse


def _parse_image(spec: Input, settings: Settings, value: Any) -> npt.NDArray[Any]:
    if not isinstance(value, bytes):
        raise _InvalidValueError("has a value that is not the content of an image file")
    require("PIL", extra="serving")
    try:
        source = _identify(value)
        if settings.frames in (None, "all") and len(decoding.list_frames(source)) > 1:
            raise _InvalidValueError("has several frames, but the model scores one at a time,")
        return decode_image(spec, settings, source, decoding.choose_frame(source, settings.frames))
    except _InvalidValueError:
        raise
    except Exception as err:  # decoders raise all kinds of errors on malformed files
        reason = f" ({err.public})" if isinstance(err, TaskError) and not detail_of(err, UnreadableImage) else ""
        raise _InvalidValueError(f"has an image that cannot be decoded{reason}") from None


def _identify(content: bytes) -> MemoryFile:
    """Detect an image's format from its header, and check its size."""
    from PIL import Image

    if content[128:132] == dicom.MAGIC:
        source = MemoryFile(content, ".dcm")
        header = dicom.read_header(source)
        pixels = int(header.Rows) * int(header.Columns)
    else:
        Image.init()
        with Image.open(io.BytesIO(content), formats=[name for name in _FORMATS if name in Image.OPEN]) as image:
            source, pixels = MemoryFile(content, _FORMATS.get(str(image.format), ".jpg")), image.width * image.height
    if pixels > MAX_REQUEST_PIXELS:
        raise _InvalidValueError(f"has an image of more than {MAX_REQUEST_PIXELS // 1_000_000} million pixels")
    return source


def _load_tokenizer(document: str, settings: Settings) -> Any:
    require("tokenizers", extra="serving")
    from tokenizers import Tokenizer

    try:
        tokenizer = Tokenizer.from_str(document)
        tokenizer.no_padding()
        tokenizer.enable_truncation(settings.max_tokens, direction=settings.truncation_side)
    except Exception:  # the library raises this class itself
        raise InputError("the model's tokenizer is missing or damaged", hint="export the model again") from None
    return tokenizer
