"""Limits on the memory and files of a confined process, which its parent checks periodically.

The kernel offers such limits only to root or through a delegated cgroup. A confined process cannot create special
files, or links that leave its directories (``fl.system.confinement.centre_confinement``), so walking them reaches
nothing else.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
from collections.abc import Sequence
from pathlib import Path

MAX_DEPTH = 8
"""Limit of nested directories. With names of at most 255 bytes, every path then stays below ``PATH_MAX``."""


def resident_bytes(pid: int) -> int:
    """Return a process's resident memory; 0 if it has ended."""
    try:
        return int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except (FileNotFoundError, ProcessLookupError):
        return 0


def deleted_open_bytes(pid: int) -> int:
    """Return the size of the deleted files that a process keeps open, which no directory shows."""
    size_bytes = 0
    with contextlib.suppress(OSError):  # it has ended
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                found = descriptor.stat()
                size_bytes += found.st_size if found.st_nlink == 0 else 0
    return size_bytes


def exceeds(directories: Sequence[Path], *, max_bytes: int, max_entries: int) -> bool:
    """Return whether directories are over a limit or ``MAX_DEPTH``.

    Modes are corrected on the way, so that the owner can measure, back up and delete everything, and so that no file is
    executable or set-user-ID.
    """
    size_bytes = entries = 0
    pending = [(str(directory), 0) for directory in directories]
    while pending:
        directory, depth = pending.pop()
        # The process may have removed or replaced an entry since it was listed; the next check then sees the new one.
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError),
            os.scandir(directory) as listed,
        ):
            for entry in listed:
                with contextlib.suppress(FileNotFoundError):
                    entries, size_bytes = entries + 1, size_bytes + _correct_mode(entry.path).st_size
                if entry.is_dir(follow_symlinks=False):
                    pending.append((entry.path, depth + 1))
                if entries > max_entries or size_bytes > max_bytes or depth > MAX_DEPTH:
                    return True
    return False


def trim(directory: Path, *, max_bytes: int, max_entries: int, max_depth: int = MAX_DEPTH) -> None:
    """Keep the oldest files that fit the limits of ``exceeds``, and their directories. The process must have ended."""
    folders: dict[Path, int] = {}
    files = []
    pending = [(directory, 0)]
    while pending:
        folder, depth = pending.pop()
        if depth > max_depth:
            clear(folder)
        for path in folder.iterdir():
            if stat.S_ISDIR((found := _correct_mode(path)).st_mode):
                folders[path] = found.st_size
                pending.append((path, depth + 1))
            else:
                files.append((found.st_mtime_ns, path, found.st_size))
    for _, path, size_bytes in sorted(files):
        parents = [parent for parent in path.parents if parent in folders]
        needed_bytes, needed_entries = size_bytes + sum(folders[parent] for parent in parents), 1 + len(parents)
        if needed_bytes > max_bytes or needed_entries > max_entries:
            path.unlink()
            continue
        max_bytes, max_entries = max_bytes - needed_bytes, max_entries - needed_entries
        for parent in parents:
            del folders[parent]
    for folder in reversed(folders):  # those without a retained file, children first
        folder.rmdir()


def clear(directory: Path) -> None:
    """Delete everything in a directory. Unlike ``shutil.rmtree``, this works at any depth and with any mode."""
    names = (directory / f".deleted-{number}" for number in itertools.count())
    while paths := list(directory.iterdir()):
        for path in paths:
            if not stat.S_ISDIR(_correct_mode(path).st_mode):
                path.unlink()
                continue
            for child in list(path.iterdir()):
                _correct_mode(child)
                child.rename(next(name for name in names if not os.path.lexists(name)))
            path.rmdir()


def _correct_mode(path: str | Path) -> os.stat_result:
    found = os.lstat(path)
    mode = stat.S_IMODE(found.st_mode)
    wanted = (mode & 0o755 | 0o700) if stat.S_ISDIR(found.st_mode) else (mode & 0o644 | 0o600)
    if mode != wanted and not stat.S_ISLNK(found.st_mode):
        os.chmod(path, wanted)
    return found
