"""Parses a large CSV file in chunks into one contiguous array per column, for ``text``.

Parsing the whole file would hold every number twice, in the parser's blocks and in its column, and allocating fresh
memory costs a third as much time as parsing. Here each chunk reuses the memory of an earlier one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import F64

CHUNK_BYTES = 4 << 20
"""Chunk size; large enough for the title rows and the header."""

MAX_THREADS = 8


def parse(path: Path, parser: Callable[[Any, bool], Any]) -> Any:
    """Parse a file in which every line feed ends a row, and return a ``pyarrow`` table.

    Args:
        path: The file.
        parser: Parses a stream into a table. Its second argument is true for the first chunk of the file.
    """
    import pyarrow as pa

    numbers: dict[str, F64] = {}
    others: dict[str, list[Any]] = {}
    with_nulls, rows, done_bytes, all_bytes = set[str](), 0, 0, path.stat().st_size
    for table, size_bytes in _parsed(path, parser):
        start, rows, done_bytes = rows, rows + table.num_rows, done_bytes + size_bytes
        expected = int(1.25 * rows * max(1, all_bytes / done_bytes))  # untouched pages use no memory
        for name, column in zip(table.column_names, table.columns, strict=True):
            if column.type not in (pa.float64(), pa.int32()):
                others.setdefault(name, []).extend(column.chunks)
                continue
            if len(filled := numbers.setdefault(name, np.empty(0))) < rows:
                numbers[name] = np.empty(expected)
                numbers[name][:start] = filled[:start]
            if start < rows:
                blocks = [block.to_numpy(zero_copy_only=False) for block in column.chunks]
                np.concatenate(blocks, out=numbers[name][start:rows])
            if column.null_count:
                with_nulls.add(name)
    number_arrays = {name: pa.array(values[:rows], from_pandas=name in with_nulls) for name, values in numbers.items()}
    return pa.table(
        number_arrays | {name: pa.chunked_array(blocks, table[name].type) for name, blocks in others.items()}
    )


def _parsed(path: Path, parser: Callable[[Any, bool], Any]) -> Iterator[tuple[Any, int]]:
    """Yield each chunk's table and size in bytes, parsing ahead in threads so that copying leaves no core idle."""
    import pyarrow as pa

    prefetch = min(pa.cpu_count(), MAX_THREADS)
    with ThreadPoolExecutor(prefetch) as threads:
        futures: deque[tuple[Future[Any], int]] = deque()
        for piece in _pieces(path):
            futures.append((threads.submit(parser, pa.BufferReader(piece), not futures), len(piece)))
            if len(futures) > prefetch:
                table, size_bytes = futures.popleft()
                yield table.result(), size_bytes
        yield from ((table.result(), size_bytes) for table, size_bytes in futures)


def _pieces(path: Path) -> Iterator[Any]:
    import pyarrow as pa

    with path.open("rb") as lines, pa.OSFile(str(path)) as file:
        while file.tell() < file.size():
            lines.seek(file.tell() + CHUNK_BYTES)
            if not (piece := file.read_buffer(CHUNK_BYTES + len(lines.readline()))):
                return  # the file was truncated while it was being read
            yield piece
