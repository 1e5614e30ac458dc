"""A run's own copy of its Flower app, from which the ServerApp is imported.

The copy is among the run's files, so whatever the app writes next to its source is retained, however the process ends.
"""

from __future__ import annotations

import contextlib
import io
import os
import zipfile
from pathlib import Path

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from fl.errors import RunError
from fl.flower.apps.exits import handling_exit
from fl.flower.wire import apps
from fl.system.files.file_errors import writing

APP, HOME = "_app", "_home"
"""Subdirectories of the run's files: the copy, and the home directory of an uploaded app."""
_UNPACKED = ".unpacked"
"""Written after the copy. A newer file is output, even if the bundle has the same result from an earlier run."""


def serve(bundle: bytes, directory: Path, grid: Grid, context: Context) -> Context:
    """Unpack a bundle over any earlier copy, and run its ServerApp in this process."""
    with writing(directory):
        with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
            archive.extractall(directory)
        (directory / _UNPACKED).write_bytes(b"\n")
    reference = apps.read_project(directory).serverapp
    with handling_exit(is_import=True):
        app = apps.load_object(reference, directory)
    if not isinstance(app, ServerApp):
        raise RunError(f"{reference} is not a ServerApp")
    with handling_exit():
        app(grid=grid, context=context)
    return context


def remove_sources(bundle: bytes, files: Path) -> None:
    """Delete the untouched files of the copy after the app has ended, so that only its output remains."""
    directory = files.resolve() / APP
    folders = {files.resolve() / HOME}
    unpacked_ns = -1
    with contextlib.suppress(OSError):
        if not directory.is_symlink():
            unpacked_ns = (directory / _UNPACKED).lstat().st_mtime_ns
            (directory / _UNPACKED).unlink()
    with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
        for member in archive.infolist():
            path = directory / member.filename
            if (
                ".." in path.parts
                or any(map(os.path.islink, (path, *path.parents)))
                or not path.is_relative_to(directory)
            ):
                continue
            folders.update(folder for folder in path.parents if folder.is_relative_to(directory))
            with contextlib.suppress(OSError):
                found = path.stat()
                is_untouched = found.st_mtime_ns <= unpacked_ns and found.st_size == member.file_size
                if is_untouched and path.read_bytes() == archive.read(member):
                    path.unlink()
    for folder in sorted(folders, reverse=True):
        with contextlib.suppress(OSError):  # it contains output
            folder.rmdir()
