"""Computes a thin run's model from the cached previous model and a downloaded difference."""

from __future__ import annotations

import asyncio
from pathlib import Path

from fl.link.files import PartialFile, part_of


async def apply_difference(old_path: Path, difference_path: Path, path: Path) -> None:
    """Write the model whose digest is the name of ``path``. Like a download, it gets that name only once verified.

    Raises:
        DamagedError: If the result has another digest.
        ValueError: If the difference is malformed.
        OSError, StorageError: If reading or writing fails.
    """
    part_of(path).unlink(missing_ok=True)
    file = PartialFile(path, path.name)
    try:
        await asyncio.to_thread(_write, old_path, difference_path, file)
    except BaseException:
        part_of(path).unlink(missing_ok=True)  # a download must not resume after these bytes
        raise
    finally:
        file.close()  # which also stops the thread after a cancellation


def _write(old_path: Path, difference_path: Path, file: PartialFile) -> None:
    from fl.updates import difference  # imports NumPy, which the link does not need for other runs

    with old_path.open("rb") as old, difference_path.open("rb") as changes:
        difference.apply(old, changes, file.write)
    file.finish(durable=False)
