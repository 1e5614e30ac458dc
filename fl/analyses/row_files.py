"""Moves rows that exceed the row cache to a mapped temporary file, whose pages the kernel can drop.

Only a simulation allows that. A deployed site writes no records to disk on its own, and its owner limits that space.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import logging
import tempfile
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from fl.analyses.rows import Rows

log = logging.getLogger(__name__)

_is_allowed = contextvars.ContextVar("rows may be stored in files", default=False)


@contextlib.contextmanager
def allowed() -> Iterator[None]:
    """Enable ``mapped`` in the block."""
    token = _is_allowed.set(True)
    try:
        yield
    finally:
        _is_allowed.reset(token)


def mapped(rows: Rows) -> Rows | None:
    """Return equal rows whose columns are in a file without a name; ``None`` if that is not allowed or fails."""
    is_plain = all(values_N.dtype == np.float64 and values_N.ndim == 1 for values_N in rows.values.values())
    if not (_is_allowed.get() and is_plain and len(rows)):
        return None
    try:
        with tempfile.TemporaryFile() as file:
            for values_N in rows.values.values():
                file.write(values_N.tobytes())  # a write through the map would crash on a full disk
            file.flush()
            values_CN = np.asarray(np.memmap(file, np.float64, "r", shape=(len(rows.values), len(rows))))
    except OSError:
        log.debug("cannot store the rows in a temporary file", exc_info=True)
        return None
    return dataclasses.replace(rows, values=dict(zip(rows.values, values_CN, strict=True)))
