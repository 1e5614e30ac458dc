"""Search everything in a state directory for a path."""

import contextlib
import os
import zipfile
from pathlib import Path


def occurrences(directory, path, skip=()):
    """Return each file, archive member and link target below ``directory`` that contains ``path``, with an excerpt."""
    wanted, found = os.fsencode(path), []
    # Unlike rglob, os.walk tolerates a directory that a running process removes.
    for file in sorted(Path(parent, name) for parent, folders, files in os.walk(directory) for name in folders + files):
        for content in () if any(map(file.match, skip)) else _contents(file):
            if (at := content.find(wanted)) >= 0:
                found.append(f"{file.relative_to(directory)}: {content[max(0, at - 80) : at + len(wanted) + 60]!r}")
    return found


def _contents(file):
    with contextlib.suppress(FileNotFoundError):  # removed by a running process
        if file.is_symlink():
            yield os.fsencode(os.readlink(file))
        elif file.is_file():
            yield file.read_bytes()
            if file.suffix in (".fab", ".zip") and zipfile.is_zipfile(file):
                with zipfile.ZipFile(file) as archive:
                    yield from map(archive.read, archive.namelist())
