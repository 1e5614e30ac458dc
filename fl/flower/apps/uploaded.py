"""Marks uploaded bundles, so that a ServerApp process that finds no journal still knows not to import one.

The link from a Flower run to its journal can be created only after SuperLink has started the run, and so may be missing
after a crash. The mark is written before.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from fl.system.files import write_atomic
from fl.system.files.file_errors import writing

_MARKS = "uploaded"
"""Subdirectory of the run folders with one empty file for each uploaded bundle, named by its SHA-256."""


def mark(run_folders: Path, bundle: Path) -> None:
    """Record that a bundle was uploaded.

    Raises:
        StorageError: If the mark cannot be written.
    """
    with writing(run_folders / _MARKS):
        run_folders.mkdir(mode=0o700, parents=True, exist_ok=True)
        (run_folders / _MARKS).mkdir(exist_ok=True)
        write_atomic(run_folders / _MARKS / hashlib.sha256(bundle.read_bytes()).hexdigest(), b"")


def is_uploaded(run_folders: Path, fab_hash: str) -> bool:
    """Return whether the bundle with this SHA-256 was ever uploaded to this centre."""
    return (run_folders / _MARKS / fab_hash).is_file()
