"""Removes the temporary files of ``write_atomic`` whose writer was killed. No later write reuses their random names."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

ABANDONED_AFTER_S = 3600.0
_PATTERN = f".*.{'[0-9a-f]' * 8}.part"


def remove_abandoned(root: Path, directories: Iterable[str], now_s: float) -> None:
    """Clean the directories that match these patterns. The whole tree could include a dataset of millions of files."""
    for directory in directories:
        with contextlib.suppress(OSError):  # a directory may be deleted meanwhile
            for path in root.glob(f"{directory}/{_PATTERN}"):
                with contextlib.suppress(OSError):
                    if path.lstat().st_mtime < now_s - ABANDONED_AFTER_S:
                        path.unlink()
