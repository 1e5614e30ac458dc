"""Context managers that turn an ``OSError`` into an error that names the file."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

from fl.errors import ConfigError, FLError
from fl.system.files import DISK_FULL_ERRNOS, storage_error


def lacks_space(err: BaseException | None) -> bool:
    """Return whether an error, or one that caused it, is a full disk or an exceeded quota."""
    while err is not None:
        if isinstance(err, OSError) and err.errno in DISK_FULL_ERRNOS:
            return True
        err = err.__cause__
    return False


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


def paths_in(err: OSError) -> list[str]:
    """Return an error's file. NumPy and Polars name it only in their message, so all that looks like a path counts."""
    if isinstance(err.filename, str | Path):
        return [str(err.filename)]
    words = re.findall(r"[\w./-]+", str(err))
    return [word.rstrip(".") for word in words if re.search(r"[./]\w", word) and not word.startswith("...")]
