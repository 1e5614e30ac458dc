"""Locates the examples and Helm charts that are distributed with fedfleet.

In a clone they are next to ``fl``. An installed package contains copies, made by ``setup.py``.
"""

from __future__ import annotations

from pathlib import Path

from fl.errors import StorageError

HERE = Path(__file__).parents[2]


def folder(name: str) -> Path:
    """Return the path of ``helm`` or ``examples``.

    Raises:
        StorageError: If this installation does not include it.
    """
    for place in (HERE / "carried_folders" / name, HERE.parent / name):
        if place.is_dir():
            return place
    raise StorageError(
        f"this installation of fedfleet has no {name} directory", hint="reinstall it from the repository"
    )


def names(name: str) -> list[str]:
    """List the examples or charts in a directory: its subdirectories with a README or a Chart.yaml."""
    marks = ("README.md", "Chart.yaml")
    return sorted(path.name for path in folder(name).iterdir() if any((path / mark).is_file() for mark in marks))
