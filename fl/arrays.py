"""Models and updates as flat float32 vectors in safetensors files.

In memory, a model maps parameter names to arrays. On disk, it is one safetensors file whose tensors are stored in
``Layout`` order without gaps. The data section is therefore also one vector of shape ``(P,)``, which the journal and
the strategies memory-map and aggregate block by block, ignoring the names. Everything is float32: tasks convert other
dtypes. Only an update in transit may use 16 bits (``fl.updates.half_precision``).

Shape letters: P parameters of the model.

The format is standard safetensors (8-byte header length, JSON header, data). This module has its own streaming writer
because the library's writer needs all tensors in memory at once. A test reads the files with the library.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import functools
import json
import math
import mmap
import os
import shutil
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.errors import JournalError
from fl.system.files import sync_directory
from fl.system.files.digests import DIGESTS, Algorithm, Digest, FollowingHasher
from fl.system.files.file_errors import writing
from fl.system.handles import WRITEBACK_BYTES, Closing, start_writeback

F32 = npt.NDArray[np.float32]
F64 = npt.NDArray[np.float64]
I64 = npt.NDArray[np.int64]
Arrays = Mapping[str, F32]

WRITE_BLOCK_BYTES = 4 << 20
"""Maximum size of one write call."""

BLOCK = 1 << 18
"""Elements processed at a time when a whole array could be too large; a block fits in the CPU cache."""

ITEM_BYTES = {"F32": 4, "BF16": 2, "F16": 2}
"""Bytes per element of each supported safetensors dtype."""

HEADER_CACHE_SIZE = 8
"""Size of the LRU caches of encoded and parsed file headers."""

MAX_HEADER_BYTES = 100_000_000


@dataclasses.dataclass(frozen=True, slots=True)
class Layout:
    """Names and shapes of a model's parameters, in their order in the flat vector."""

    entries: tuple[tuple[str, tuple[int, ...]], ...]
    size: int = dataclasses.field(init=False, repr=False, compare=False)
    """P, the number of parameters."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "size", sum(math.prod(shape) for _, shape in self.entries))

    @classmethod
    def of(cls, arrays: Mapping[str, npt.NDArray[Any]]) -> Layout:
        """Return the layout of a mapping, in iteration order."""
        if isinstance(arrays, LazyArrays | VectorArrays):
            return arrays.layout
        return cls(tuple((name, tuple(array.shape)) for name, array in arrays.items()))

    @property
    def size_bytes(self) -> int:
        """Size of the float32 vector in bytes."""
        return 4 * self.size

    def split(self, vector_P: F32) -> dict[str, F32]:
        """Return named views into the vector."""
        arrays, start = {}, 0
        for name, shape in self.entries:
            stop = start + math.prod(shape)
            arrays[name] = vector_P[start:stop].reshape(shape)
            start = stop
        return arrays

    def spans(self) -> dict[str, slice]:
        """Return the slice of the vector that each array occupies."""
        start = 0
        return {name: slice(start, start := start + math.prod(shape)) for name, shape in self.entries}

    def redacted_difference(self, own: Layout) -> str:
        """As ``difference``, but without a name or shape of a site's own model, which may come from its records."""
        own_shapes = dict(own.entries)
        for name, shape in self.entries:
            if name not in own_shapes:
                return f"it lacks {name}"
            if own_shapes[name] != shape:
                return f"its {name} does not have the shape {list(shape)}"
        return "it has an additional tensor"

    def difference(self, other: Layout) -> str | None:
        """Describe the first difference from another layout; return ``None`` if they are equal."""
        own_shapes, other_shapes = dict(self.entries), dict(other.entries)
        for name, shape in own_shapes.items():
            if name not in other_shapes:
                return f"{name} is missing"
            if other_shapes[name] != shape:
                return f"{name} has shape {list(other_shapes[name])}, expected {list(shape)}"
        for name in other_shapes:
            if name not in own_shapes:
                return f"{name} is not a parameter of the model"
        return None if self == other else "the parameters are in a different order"


class LazyArrays(Mapping[str, F32]):
    """Named arrays of known shapes that are fetched on each lookup and not cached.

    Args:
        layout: Names and shapes.
        fetch: Returns an array by name. An array whose shape differs from the layout raises ``ValueError``.
    """

    def __init__(self, layout: Layout, fetch: Callable[[str], F32]) -> None:
        self.layout, self._fetch = layout, fetch
        self._shapes = dict(layout.entries)

    def __getitem__(self, name: str) -> F32:
        array, shape = self._fetch(name), self._shapes[name]
        if array.shape != shape:
            raise ValueError(f"{name} has shape {list(array.shape)}, but the layout has {list(shape)}")
        return array

    def __iter__(self) -> Iterator[str]:
        return iter(self._shapes)

    def __len__(self) -> int:
        return len(self._shapes)

    def blocks(self) -> Iterator[tuple[str, F32]]:
        """See ``named_blocks``."""
        return _blocks(self)


class VectorArrays(Mapping[str, F32]):
    """Named arrays backed by one flat vector; the views are created on the first lookup.

    Args:
        layout: Names and shapes.
        vector_P: The concatenated arrays, shape ``(P,)``.
    """

    __slots__ = ("_views", "layout", "vector_P")

    def __init__(self, layout: Layout, vector_P: F32) -> None:
        self.layout, self.vector_P = layout, vector_P
        self._views: dict[str, F32] | None = None

    def __getitem__(self, name: str) -> F32:
        if self._views is None:
            self._views = self.layout.split(self.vector_P)
        return self._views[name]

    def __iter__(self) -> Iterator[str]:
        return (name for name, _ in self.layout.entries)

    def __len__(self) -> int:
        return len(self.layout.entries)


SMALL_BYTES = 1 << 16
"""Files up to this size are read, because that is faster than mapping them."""


class ArrayFile(Closing):
    """A safetensors file in layout order, memory-mapped read-only or, if small, read into memory.

    Attributes:
        path: The file.
        layout: Names and shapes.
        metadata: The header's string metadata.
        vector_P: The data section, float32, shape ``(P,)``. For a mapped file, it is valid until ``close``.
        dtype: ``F32`` unless ``dtypes`` allows others, in which case ``vector_P`` holds their raw bits as uint16.
    """

    def __init__(self, path: Path, *, dtypes: tuple[str, ...] = ("F32",)) -> None:
        """Map or read the file. All its arrays must have the same dtype, one of ``dtypes``.

        Raises:
            JournalError: If it is missing, truncated, or not a float32 safetensors file without gaps.
        """
        self.path = path
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)  # half the system calls of a file object
            try:
                size = os.fstat(descriptor).st_size
                self._map = None if size <= SMALL_BYTES else mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)
                content = os.read(descriptor, size) if self._map is None else self._map
            finally:
                os.close(descriptor)
        except (OSError, ValueError) as err:
            raise JournalError(f"cannot read {path}: {err}") from err
        try:
            self.layout, self.metadata, self.dtype, start = _read_header(memoryview(content), dtypes)
            self.vector_P: F32 = np.frombuffer(
                content, "<f4" if self.dtype == "F32" else "<u2", self.layout.size, start
            )
        except (ValueError, KeyError, TypeError, AttributeError, struct.error) as err:
            raise JournalError(f"{path} is not a complete safetensors file: {err}") from err
        self.release()  # the kernel mapped 64 KiB around the header: that adds up over a thousand files

    def arrays(self) -> dict[str, F32]:
        """Return named views into the vector."""
        return self.layout.split(self.vector_P)

    def release(self) -> None:
        """Drop the mapped pages from resident memory; they are paged in again on access."""
        if self._map is not None and hasattr(mmap, "MADV_DONTNEED"):
            self._map.madvise(mmap.MADV_DONTNEED)

    @property
    def is_mapped(self) -> bool:
        """Whether the file is memory-mapped. Otherwise the vector stays valid after ``close``."""
        return self._map is not None

    def close(self) -> None:
        """Unmap the file, at the latest when the last view is released."""
        if self._map is not None:
            del self.vector_P
            with contextlib.suppress(BufferError):  # a view is still alive: the map is freed with it
                self._map.close()


class FileArrays(VectorArrays):
    """Arrays backed by an existing file, which the receiver may move into place instead of rewriting it.

    Args:
        path: The file.
        digest: Its digest, as ``file_digest`` returns it.

    Raises:
        JournalError: As ``ArrayFile`` does.
    """

    __slots__ = ("digest", "file")

    def __init__(self, path: Path, digest: str) -> None:
        self.file, self.digest = ArrayFile(path), digest
        super().__init__(self.file.layout, self.file.vector_P)

    def blocks(self) -> Iterator[tuple[str, F32]]:
        """See ``named_blocks``."""
        for number, block in enumerate(_blocks(self), start=1):
            yield block
            if not number % 16:
                self.file.release()
        self.file.release()

    def move_to(self, path: Path, *, durable: bool = True) -> None:
        """Move the file, copying it if the destination is on another file system; if ``durable``, sync the move.

        Raises:
            StorageError: If the write fails.
        """
        with writing(path):
            try:
                os.rename(self.file.path, path)
            except OSError as err:
                if err.errno != errno.EXDEV:
                    raise
                _copy(self.file.path, path)
                self.file.path.unlink()
            if durable:
                sync_directory(path.parent)


def _copy(path: Path, destination: Path) -> None:
    """Copy a file durably and byte for byte, so that its digest stays valid."""
    part = Path(f"{destination}.part")
    try:
        shutil.copyfile(path, part)
        with part.open("rb") as file:
            os.fsync(file.fileno())
        part.replace(destination)
    finally:
        part.unlink(missing_ok=True)


class ArrayWriter:
    """Streaming safetensors writer that computes the file's digest as it writes.

    Data goes to ``<path>.part``, which ``finish`` renames to ``path``. Leaving the context with an exception deletes
    the partial file.

    Args:
        path: The destination.
        layout: Names and shapes of the arrays.
        metadata: String metadata for the header.
        durable: Whether to fsync the file and its directory.
        algorithm: Digest algorithm; see ``fl.system.files.digests``.
        dtype: A key of ``ITEM_BYTES``. Data of any dtype except ``F32`` must be passed as bytes.
        second_digest: Also receives the file's bytes.

    Raises:
        StorageError: If the disk is full or a write fails.
    """

    def __init__(
        self,
        path: Path,
        layout: Layout,
        *,
        metadata: Mapping[str, str] | None = None,
        durable: bool = True,
        algorithm: Algorithm = "sha256",
        dtype: str = "F32",
        second_digest: Digest | None = None,
    ) -> None:
        self.path, self.layout, self._durable = path, layout, durable
        self._part = f"{path}.part"
        self._written_bytes = 0
        self._flushed_bytes = 0
        self._left_bytes = layout.size * ITEM_BYTES[dtype]
        with writing(self.path):
            self._file = open(self._part, "w+b", buffering=0)  # noqa: SIM115  # closed by finish or abandon
        self._digest = DIGESTS[algorithm]()
        self._immediate = [second_digest] if second_digest else []
        self._hasher = None
        if algorithm == "blake3":  # about as fast as reading the bytes back
            self._immediate.append(self._digest)
        else:
            self._hasher = FollowingHasher(self._file.fileno(), self._digest)
        try:
            self._put(memoryview(_header(layout, tuple((metadata or {}).items()), dtype)))
        except BaseException:
            self.abandon()
            raise

    def write(self, block: npt.NDArray[Any] | memoryview | bytes) -> None:
        """Append the next piece of the vector, float32 or its little-endian bytes, of any size.

        Raises:
            ValueError: If the data exceeds the size of the layout.
        """
        view = _bytes_of(block)
        if len(view) > self._left_bytes:
            raise ValueError(f"more than the {self.layout.size_bytes} bytes of the layout")
        self._left_bytes -= len(view)
        for start in range(0, len(view), WRITE_BLOCK_BYTES):
            self._put(view[start : start + WRITE_BLOCK_BYTES])

    def finish(self) -> str:
        """Finalise the file and return its digest in hexadecimal, with a prefix unless it is a SHA-256.

        Raises:
            ValueError: If bytes are missing.
        """
        if self._left_bytes:
            raise ValueError(f"{self._left_bytes} of {self.layout.size_bytes} bytes are missing")
        with writing(self.path):
            if self._durable:
                os.fsync(self._file.fileno())
            digest = self._hasher.finish() if self._hasher else self._digest.hexdigest()
            self._file.close()
            os.rename(self._part, self.path)
            if self._durable:
                sync_directory(self.path.parent)
        return digest

    def abandon(self) -> None:
        """Delete the partial file. This has no effect after ``finish``."""
        if self._hasher:
            self._hasher.stop()
        self._file.close()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._part)

    def __enter__(self) -> ArrayWriter:
        return self

    def __exit__(self, kind: type[BaseException] | None, *exc: object) -> None:
        if kind or not self._file.closed:
            self.abandon()

    def _put(self, view: memoryview) -> None:
        with writing(self.path):
            while view:  # a signal or a nearly full disk may cause a short write
                written = os.write(self._file.fileno(), view)
                for digest in self._immediate:
                    digest.update(view[:written])
                if self._hasher:
                    self._hasher.follow(written)
                self._written_bytes += written
                view = view[written:]
            unflushed_bytes = self._written_bytes - self._flushed_bytes
            if self._durable and unflushed_bytes >= WRITEBACK_BYTES:
                start_writeback(self._file.fileno(), self._flushed_bytes, unflushed_bytes)
                self._flushed_bytes = self._written_bytes


def write_arrays(
    path: Path,
    layout: Layout,
    blocks: Iterable[npt.NDArray[Any] | memoryview | bytes],
    *,
    metadata: Mapping[str, str] | None = None,
    durable: bool = True,
    algorithm: Algorithm = "sha256",
) -> str:
    """Write a whole file of arrays and return its digest; see ``ArrayWriter``."""
    with ArrayWriter(path, layout, metadata=metadata, durable=durable, algorithm=algorithm) as writer:
        for block in blocks:
            writer.write(block)
        return writer.finish()


def file_header(layout: Layout, metadata: Mapping[str, str] | None = None) -> bytes:
    """Return the bytes that precede the float32 vector in a file of arrays."""
    return _header(layout, tuple((metadata or {}).items()), "F32")


def vector_of(arrays: Arrays, out: F32 | None = None) -> F32:
    """Concatenate the arrays into one float32 vector, newly allocated unless ``out`` is given."""
    if isinstance(arrays, VectorArrays) and out is None:
        return arrays.vector_P.copy()
    blocks = [arrays.vector_P] if isinstance(arrays, VectorArrays) else list(flat_blocks(arrays))
    vector_P: F32 = np.concatenate(blocks, out=out)
    return vector_P


def shared_vector(arrays: Arrays) -> F32:
    """Like ``vector_of``, but without a copy if the arrays are the ``Layout.split`` of one vector. Do not modify it."""
    if isinstance(arrays, VectorArrays):
        return arrays.vector_P
    vector_P = next((array.base for array in arrays.values()), None) if isinstance(arrays, dict) else None
    if not isinstance(vector_P, np.ndarray) or vector_P.dtype != np.float32 or vector_P.strides != (4,):
        return vector_of(arrays)
    address = vector_P.ctypes.data
    for array in arrays.values():
        is_view = array.base is vector_P and array.dtype == np.float32 and array.flags.c_contiguous
        if array.size and not (is_view and array.ctypes.data == address):
            return vector_of(arrays)
        address += array.nbytes
    return vector_P if address == vector_P.ctypes.data + vector_P.nbytes else vector_of(arrays)


def flat_blocks(arrays: Arrays) -> Iterator[F32]:
    """Yield each array flattened and converted to float32."""
    for array in arrays.values():
        yield np.ascontiguousarray(array, dtype=np.float32).reshape(-1)


def named_blocks(arrays: Arrays) -> Iterator[tuple[str, F32]]:
    """Yield ``(name, block)`` in order, with at most ``BLOCK`` float32 elements a block; release mapped pages."""
    return arrays.blocks() if isinstance(arrays, LazyArrays | FileArrays) else _blocks(arrays)


def _blocks(arrays: Arrays) -> Iterator[tuple[str, F32]]:
    for name, vector in zip(arrays, flat_blocks(arrays), strict=True):
        for start in range(0, len(vector), BLOCK):
            yield name, vector[start : start + BLOCK]


def _bytes_of(block: npt.NDArray[Any] | memoryview | bytes) -> memoryview:
    if isinstance(block, np.ndarray):
        block = np.ascontiguousarray(block, dtype="<f4").data
    return memoryview(block).cast("B")


@functools.lru_cache(maxsize=HEADER_CACHE_SIZE)
def _header(layout: Layout, metadata: tuple[tuple[str, str], ...], dtype: str) -> bytes:
    table: dict[str, Any] = {"__metadata__": dict(metadata)} if metadata else {}
    start = 0
    for name, shape in layout.entries:
        stop = start + ITEM_BYTES[dtype] * math.prod(shape)
        table[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [start, stop]}
        start = stop
    text = json.dumps(table, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)  # the data starts at a multiple of 8
    return struct.pack("<Q", len(text)) + text


def _read_header(view: memoryview, dtypes: tuple[str, ...]) -> tuple[Layout, dict[str, str], str, int]:
    (length,) = struct.unpack_from("<Q", view)
    if length > len(view) - 8:
        raise ValueError("the header is truncated")
    if length > MAX_HEADER_BYTES:
        raise ValueError(f"a header of {length} bytes is too long")
    layout, metadata, dtype = _parse_header(bytes(view[8 : 8 + length]), dtypes)
    if (size_bytes := layout.size * ITEM_BYTES[dtype]) != len(view) - 8 - length:
        raise ValueError(f"{len(view) - 8 - length} bytes of data, the header describes {size_bytes}")
    return layout, dict(metadata), dtype, 8 + length


@functools.lru_cache(maxsize=HEADER_CACHE_SIZE)
def _parse_header(header: bytes, dtypes: tuple[str, ...]) -> tuple[Layout, Mapping[str, str], str]:
    """Parse a header. The result is cached because a run reads the same header in every round."""
    table = json.loads(header)
    metadata = table.pop("__metadata__", {})
    entries = sorted(table.items(), key=lambda entry: entry[1]["data_offsets"])
    position, dtype = 0, entries[0][1]["dtype"] if entries and entries[0][1]["dtype"] in dtypes else dtypes[0]
    for name, entry in entries:
        start, stop = entry["data_offsets"]
        if any(size < 0 for size in entry["shape"]):
            raise ValueError(f"{name} has a negative size")
        if entry["dtype"] != dtype:
            raise ValueError(f"{name} is {entry['dtype']}, expected {dtype}")
        if start != position or stop - start != ITEM_BYTES[dtype] * math.prod(entry["shape"]):
            raise ValueError(f"{name} does not start where the one before it ends")
        position = stop
    return Layout(tuple((name, tuple(entry["shape"])) for name, entry in entries)), metadata, dtype
