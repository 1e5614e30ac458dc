"""Keeps parsed text tables while a simulation starts: the data check, the statistics and each reader open the table.

Only the parser's immutable columns are kept, under a digest of the file. All checks and warnings of a read still apply.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import TypeVar, cast

from fl.system.files.digests import file_digest

T = TypeVar("T")

Entries = dict[tuple[Path, Hashable], tuple[str, object]]
"""The file's digest and the result, by path and options."""

_entries: contextvars.ContextVar[Entries | None] = contextvars.ContextVar("parsed tables", default=None)


@contextlib.contextmanager
def using(entries: Entries | None) -> Iterator[None]:
    """Keep the block's results in ``entries``. Their owner must bound the memory."""
    token = _entries.set(entries)
    try:
        yield
    finally:
        _entries.reset(token)


def parsed(path: Path, options: Hashable, parse: Callable[[], T]) -> T:
    """Return ``parse()``, or its earlier result for the same content and options."""
    entries = _entries.get()
    if entries is None or not path.is_file():
        return parse()
    key = path, options
    digest = file_digest(path, "blake3")
    if key not in entries or entries[key][0] != digest:
        entries[key] = digest, parse()
    return cast("T", entries[key][1])
