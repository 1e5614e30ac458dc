"""The import path and the working directory of an unpacked app."""

from __future__ import annotations

import functools
import importlib.machinery
import os
import sys
from pathlib import Path

from fl.causes import Cause
from fl.errors import TaskError
from fl.projects import import_path, manifest
from fl.system.files.file_errors import lacks_space


def import_roots(directory: Path) -> list[Path]:
    """Return the directories with an app's top-level modules, in the order in which they are searched."""
    project = manifest.of_directory(directory)
    if project and project.uses_src:
        return [directory, directory / manifest.SOURCE_DIRECTORY]
    return [directory]


@functools.cache  # once for a zygote and its forks, because the project's modules may change the directory again
def enter_project(directory: Path) -> None:
    """Make a project's modules importable, and its files readable by relative paths. Other apps are unaffected."""
    project = manifest.of_directory(directory)
    if project is None:
        return
    import_path.put_first(directory, package="", error=TaskError)
    os.chdir(directory)
    if project.script:  # this process has the masking identity, so it must import nothing that a script can write
        for root in (directory, directory / manifest.SOURCE_DIRECTORY):
            sys.path_importer_cache[str(root)] = importlib.machinery.FileFinder(os.devnull)


def describe_write_error(err: OSError) -> tuple[str, Cause | None]:
    """Return why an app's files cannot be written, and the cause. The text may leave the site."""
    if lacks_space(err):
        return f"cannot write the app's files to the site's disk: {err.strerror}", Cause.DISK_FULL
    return f"cannot write the app's files: {err.strerror}", None
