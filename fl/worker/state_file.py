"""The file format of site state: safetensors with a checksum. ``docs/design/site-state.md`` describes it."""

from __future__ import annotations

import collections
import hashlib
import json
import math
import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.errors import StorageError
from fl.tasks.interface.state import DTYPES, StateArrays
from fl.worker import state_draft
from fl.worker.state_draft import Draft
from fl.worker.state_store import Content, StateStore

FORMAT = 1

_GAPS = "_"
"""The name of the tensors that fill the bytes between a draft's arrays. No value can have this name."""
_MAX_GAP_SHARE = 0.1
_MAX_HEADER_BYTES = 1 << 30
_CHECKSUM_ROOM_BYTES = 16
"""More than the digits of a checksum, and the padding that they can add."""
_LENGTH = struct.Struct("<Q")
_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}
_DAMAGE = (ValueError, KeyError, TypeError, AttributeError, IndexError, struct.error)
"""What parsing a damaged file can raise."""

_Table = dict[str, dict[str, Any]]


def header_room(size_bytes: int) -> int:
    """Return the room for the header of a draft with this much data. Readers of safetensors accept 100 MB."""
    room_mib = min(64, 1 + (size_bytes >> 30))
    return room_mib << 20


def write(store: StateStore, key: str, values: Mapping[str, StateArrays]) -> None:
    """Store values. If most of them are stored in a draft, that becomes the file."""
    draft = _main_draft(values)
    if draft is not None and _complete(draft, values):
        store.write_draft(key, draft)
    else:
        store.write(key, encode(values))


def encode(values: Mapping[str, StateArrays], *, is_authenticated: bool = False) -> list[bytes | memoryview]:
    """Return the chunks of a file with one tensor ``<name>/<key>`` for each array.

    With ``is_authenticated``, a cipher's tag protects the file, and the checksum covers only the header.
    """
    table: _Table = {}
    chunks: list[bytes | memoryview] = []
    start = 0
    checksum = 0
    for tensor, array in _tensors(values):
        table[tensor] = _entry(array, start)
        start += array.nbytes
        chunks.append(_bytes_of(array))
        if not is_authenticated:
            checksum = zlib.crc32(chunks[-1], checksum)
    return [_header(values, table, checksum), *chunks]


def decode(content: Content | None, *, is_authenticated: bool = False) -> dict[str, StateArrays] | None:
    """Return read-only views of a file's arrays; ``None`` if the file is missing or damaged.

    Raises:
        StorageError: If a later release wrote it.
    """
    if content is None:
        return None
    try:
        metadata, table = _parse(content)
        if int(metadata["format"]) > FORMAT:
            problem = f"the site's state has format {int(metadata['format'])}, but this release reads {FORMAT}"
            raise StorageError(problem, hint="upgrade fedfleet at this site", public=True)
        data = memoryview(content)[_data_start(content) :]
        checksum = 0 if is_authenticated else zlib.crc32(data)
        if _with_table(checksum, metadata["names"], table) != int(metadata["crc32"]):
            return None
        values: dict[str, dict[str, np.ndarray]] = {name: {} for name in metadata["names"].split()}
        for tensor, entry in table.items():
            name, _, key = tensor.partition("/")
            flat = np.frombuffer(data, DTYPES[entry["dtype"]], math.prod(entry["shape"]), entry["data_offsets"][0])
            values[name][key] = flat.reshape(entry["shape"])
    except _DAMAGE:
        return None
    return {name: arrays for name, arrays in values.items() if name != _GAPS}


def fingerprint(content: Content | None) -> str:
    """Identify a file's content by its header, which has the checksum; empty if there is no header."""
    if content is None or len(content) < _LENGTH.size:
        return ""
    return hashlib.sha256(memoryview(content)[: _data_start(content)]).hexdigest()


class Verifier:
    """Checks a file while it is copied, which saves reading it again."""

    def __init__(self) -> None:
        self._header = bytearray()
        self._checksum = 0

    def passing(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the file's chunks unchanged."""
        for chunk in chunks:
            rest = memoryview(chunk)
            while rest and (missing_bytes := self._missing_header_bytes()):
                self._header += rest[:missing_bytes]
                rest = rest[missing_bytes:]
            self._checksum = zlib.crc32(rest, self._checksum)
            yield chunk

    @property
    def is_damaged(self) -> bool:
        """Whether ``decode`` would treat the file as missing."""
        try:
            metadata, table = _parse(bytes(self._header))
            if int(metadata["format"]) > FORMAT:
                return False
            return _with_table(self._checksum, metadata["names"], table) != int(metadata["crc32"])
        except _DAMAGE:
            return True

    def _missing_header_bytes(self) -> int:
        if len(self._header) < _LENGTH.size:
            return _LENGTH.size - len(self._header)
        return min(_data_start(self._header), _MAX_HEADER_BYTES) - len(self._header)


def _main_draft(values: Mapping[str, StateArrays]) -> Draft | None:
    """Return the incomplete draft that has the most bytes of the values."""
    used_bytes = collections.Counter[Draft]()
    for _, array in _tensors(values):
        place = state_draft.locate(array)
        if place and not place[0].is_complete:
            used_bytes[place[0]] += array.nbytes
    return max(used_bytes, key=used_bytes.__getitem__, default=None)


def _complete(draft: Draft, values: Mapping[str, StateArrays]) -> bool:
    """Add the other arrays and the header; return false if the draft is unsuitable, and then leave it unchanged."""
    data_bytes = draft.size_bytes - draft.header_bytes
    starts, gaps = _layout(draft, values)
    if sum(stop - start for start, stop in gaps) > _MAX_GAP_SHARE * data_bytes:
        return False
    table: _Table = {}
    appended = []
    for tensor, array in _tensors(values):
        if tensor not in starts:
            starts[tensor] = data_bytes
            data_bytes += array.nbytes
            appended.append(_bytes_of(array))
        table[tensor] = _entry(array, starts[tensor])
    for start, stop in gaps:
        table[f"{_GAPS}/{start}"] = {"dtype": "U8", "shape": [stop - start], "data_offsets": [start, stop]}
    names = [*values, _GAPS] if gaps else list(values)
    if len(_header(names, table, 0)) + _CHECKSUM_ROOM_BYTES > draft.header_bytes:
        return False
    draft.append(appended)
    checksum = zlib.crc32(draft.content()[draft.header_bytes :])
    draft.complete(_header(names, table, checksum, draft.header_bytes))
    return True


def _layout(draft: Draft, values: Mapping[str, StateArrays]) -> tuple[dict[str, int], list[tuple[int, int]]]:
    """Return the offsets in a draft's data of the tensors that can stay there, and the spans between them."""
    spans = []
    for tensor, array in _tensors(values):
        place = state_draft.locate(array)
        if place and place[0] is draft:
            spans.append((place[1] - draft.header_bytes, array.nbytes, tensor))
    starts = {}
    gaps = []
    end = 0
    for start, size_bytes, tensor in sorted(spans):
        if start < end:  # safetensors allows no overlap
            continue
        if start > end:
            gaps.append((end, start))
        starts[tensor] = start
        end = start + size_bytes
    data_bytes = draft.size_bytes - draft.header_bytes
    if end < data_bytes:
        gaps.append((end, data_bytes))
    return starts, gaps


def _tensors(values: Mapping[str, StateArrays]) -> Iterator[tuple[str, npt.NDArray[Any]]]:
    for name, arrays in values.items():
        for key, array in arrays.items():
            yield f"{name}/{key}", array


def _bytes_of(array: npt.NDArray[Any]) -> memoryview:
    return array.reshape(-1).view(np.uint8).data


def _entry(array: npt.NDArray[Any], start: int) -> dict[str, Any]:
    return {"dtype": _DTYPE_NAMES[array.dtype.str], "shape": array.shape, "data_offsets": [start, start + array.nbytes]}


def _header(names: Iterable[str], table: _Table, data_checksum: int, size_bytes: int = 0) -> bytes:
    """Return all that precedes the data, padded to ``size_bytes`` or else to a multiple of 8."""
    metadata = {"format": str(FORMAT), "names": " ".join(names)}
    metadata["crc32"] = str(_with_table(data_checksum, metadata["names"], table))
    text = json.dumps({"__metadata__": metadata, **table}, separators=(",", ":")).encode()
    length = size_bytes - _LENGTH.size if size_bytes else len(text) + -len(text) % 8
    return _LENGTH.pack(length) + text.ljust(length)


def _with_table(data_checksum: int, names: str, table: _Table) -> int:
    return zlib.crc32(json.dumps([names, table]).encode(), data_checksum)


def _data_start(content: Content | bytearray) -> int:
    return _LENGTH.size + int(_LENGTH.unpack_from(content)[0])


def _parse(content: Content) -> tuple[dict[str, str], _Table]:
    """Return the metadata and the tensor table. A damaged length must not make this copy the whole file."""
    end = min(_data_start(content), _MAX_HEADER_BYTES)
    table = json.loads(bytes(content[_LENGTH.size : end]))
    return table.pop("__metadata__"), table
