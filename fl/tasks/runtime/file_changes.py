"""Notices changes to a dataset's files from their metadata, at a bounded cost for each check."""

from __future__ import annotations

import collections
import contextlib
import hashlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

MAX_ENTRIES = 500_000
"""So many files and directories are watched, those nearest to the root first."""

CHECKED_ENTRIES = 5_000
"""Each check covers so many entries of the rarest types, and so many of the others in turn."""


class WatchedFiles:
    """The inode, size, modification time and change time of everything below a path. Symbolic links are followed."""

    def __init__(self, root: Path) -> None:
        self._root = str(root)
        self._turn = 0
        self._scan()

    def changed(self) -> str | None:
        """Return a file that was added, removed or changed since the last call."""
        others = len(self._order) - CHECKED_ENTRIES
        self._turn = self._turn if self._turn < others else 0
        self._turn += CHECKED_ENTRIES
        checked = self._order[:CHECKED_ENTRIES] + self._order[self._turn : self._turn + CHECKED_ENTRIES]
        if all(_stamp(_status(path)) == self._files.get(path, self._directories.get(path)) for path in checked):
            return None
        before = self._files
        self._scan()  # a temporary file changes only its directory, which does not count
        return min((path for path, _ in before.items() ^ self._files.items()), default=None)

    def _scan(self) -> None:
        self._files: dict[str, int] = {}
        self._directories: dict[str, int] = {}
        by_type = collections.defaultdict(list)
        for path, status in _walk(self._root):
            if status is None or not stat.S_ISDIR(status.st_mode):
                self._files[path] = _stamp(status)
                by_type[os.path.splitext(path)[1]].append(path)  # Path takes longer than stat
            else:
                self._directories[path] = _stamp(status)
        # A table of labels, and the directories that show new files, come before many images.
        groups = sorted([list(self._directories), *by_type.values()], key=len)
        self._order = [path for group in groups for path in group]


def metadata_digest(root: Path) -> str | None:
    """Return a digest of the names, sizes and times of all files below a path; ``None`` if there are too many.

    It omits inodes, which some network file systems change at each mount.
    """
    digest = hashlib.sha256()
    for count, (path, status) in enumerate(_walk(str(root)), start=1):
        if count >= MAX_ENTRIES:
            return None
        if status and not stat.S_ISDIR(status.st_mode):
            digest.update(repr((path, status.st_size, status.st_mtime_ns, status.st_ctime_ns)).encode())
    return digest.hexdigest()


def _walk(root: str) -> Iterator[tuple[str, os.stat_result | None]]:
    """Yield the first ``MAX_ENTRIES`` paths, breadth first. A directory that has several paths is entered once."""
    visited = set()
    paths = [root]
    for path in paths:
        status = _status(path)
        yield path, status
        if status and stat.S_ISDIR(status.st_mode) and (status.st_dev, status.st_ino) not in visited:
            visited.add((status.st_dev, status.st_ino))
            with contextlib.suppress(OSError), os.scandir(path) as entries:  # the reader reports it
                paths += sorted(entry.path for entry in entries)[: MAX_ENTRIES - len(paths)]


def _status(path: str) -> os.stat_result | None:
    try:
        return os.stat(path)
    except OSError:
        return None


def _stamp(status: os.stat_result | None) -> int:
    return hash((status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)) if status else 0
