"""Context managers that turn an ``OSError`` into an error that names the file."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from fl.errors import ConfigError, FLError
from fl.system.files import storage_error


@contextlib.contextmanager
def writing(path: Path) -> Iterator[None]:
    """Raise an ``OSError`` of the block as the ``StorageError`` for a failed write to ``path``."""
    try:
        yield
    except OSError as err:
        raise storage_error(path, err) from err


@contextlib.contextmanager
def reading(source: Path | str, error: type[FLError] = ConfigError, *, hint: str | None = None) -> Iterator[None]:
    """Raise an ``OSError`` of the block as ``error``. ``source`` is the path, or a description with the path."""
    try:
        yield
    except OSError as err:
        raise error(f"cannot read {source}: {err.strerror or err}", hint=hint) from err
