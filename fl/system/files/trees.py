"""Deletes a directory that a user's code has written to."""

from __future__ import annotations

import os
import shutil
from pathlib import Path


def remove_tree(directory: Path) -> None:
    """Delete a directory, even if a task has made parts of it read-only. Links are not followed.

    Raises:
        OSError: If it cannot be deleted.
    """
    if directory.is_symlink():
        directory.unlink()
        return
    directory.chmod(0o700)
    for parent, names, _ in os.walk(directory):
        for child in (Path(parent, name) for name in names):
            if not child.is_symlink():
                child.chmod(0o700)
    shutil.rmtree(directory)
