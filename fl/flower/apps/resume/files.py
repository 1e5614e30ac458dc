"""Gives a restarted app the working directory that it had at the same point before the restart.

A replay begins in an empty directory, and the earlier one loses only what the app has written again. The rounds in a
snapshot are not repeated, so each snapshot has a copy of the files. Every ``run`` here is the journal's directory.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import json
import logging
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from fl.journal.app_run import EARLIER_FILES, FILES, REPLAY, RETAINED_FILES
from fl.system.confinement import quotas
from fl.system.files import sync_directory, write_atomic
from fl.system.files.file_errors import writing

log = logging.getLogger(__name__)

_CHUNK_BYTES = 1024**2
_MAX_COPIED_BYTES = 12 * 1024**3
"""Limit of a run's copies together, which an uploaded app's quota does not see. One copy of a full quota fits."""
_ENTRY_BYTES = 64 * 1024
"""Counted for each file or directory, so that their number is limited too."""
_MAX_DEPTH = 64


class _Budget:
    """The room for a new copy. It is checked while copying, because the app can add huge sparse files at any time."""

    def __init__(self, replay: Path, replaced: Path) -> None:
        self._left_bytes = _MAX_COPIED_BYTES
        for listing in replay.glob("paths-*"):
            self.spend(listing.stat())
        for copies in set(replay.glob("files-*")) - {replaced}:
            for path, parent in _walk(copies):
                self.spend(os.lstat(Path(path).name, dir_fd=parent))

    def spend(self, found: os.stat_result, depth: int = 0) -> None:
        self._left_bytes -= found.st_size + _ENTRY_BYTES
        if self._left_bytes < 0 or depth > _MAX_DEPTH:
            raise OSError(errno.EDQUOT, f"the copies would exceed {_MAX_COPIED_BYTES:,} bytes or {_MAX_DEPTH} levels")


@contextlib.contextmanager
def starting_empty(run: Path) -> Iterator[None]:
    """Set the run's files aside, and put them back if the block raises before the app has caught up."""
    files, earlier = run / FILES, run / EARLIER_FILES
    with writing(files):
        files.mkdir(exist_ok=True)
        if earlier.exists():  # the last replay was interrupted too
            quotas.clear(files)
        elif any(files.iterdir()):
            files.rename(earlier)
            files.mkdir(exist_ok=True)
            sync_directory(run)
    try:
        yield
    except Exception:
        with contextlib.suppress(OSError):  # they then stay aside, where readers also look
            if earlier.exists():
                is_inside = Path.cwd().is_relative_to(files)
                _keep(files)
                earlier.rename(files)
                if is_inside:
                    os.chdir(files)
        _prune(run, is_complete=False)
        raise
    discard_earlier(run, is_complete=True)


def discard_earlier(run: Path, *, is_complete: bool = False) -> None:
    """Delete the earlier files that the app has written again, and keep the others.

    Until the app is complete, a file counts as written again only if the new one starts with its whole content.
    """
    with writing(run / RETAINED_FILES):
        if (run / EARLIER_FILES).exists():
            _keep(run / EARLIER_FILES)
    _prune(run, is_complete=is_complete)


def _keep(directory: Path) -> None:
    (retained := directory.with_name(RETAINED_FILES)).mkdir(exist_ok=True)
    directory.rename(next(path for number in itertools.count(1) if not (path := retained / str(number)).exists()))


def _prune(run: Path, *, is_complete: bool) -> None:
    for retained in list((run / RETAINED_FILES).glob("*")):
        with contextlib.suppress(OSError, RecursionError), _opened(retained) as old, _opened(run / FILES) as new:
            _remove_rewritten(old, new, is_complete=is_complete)
            retained.rmdir()
            retained.parent.rmdir()


def _remove_rewritten(earlier: int, current: int, *, is_complete: bool) -> None:
    """Compare two open directories without following links. Whatever is missing or cannot be compared stays."""
    for name in os.listdir(earlier):
        with contextlib.suppress(OSError):
            kinds = {stat.S_IFMT(os.lstat(name, dir_fd=parent).st_mode) for parent in (earlier, current)}
            if kinds == {stat.S_IFDIR}:
                with _opened(name, earlier) as old, _opened(name, current) as new:
                    _remove_rewritten(old, new, is_complete=is_complete)
                os.rmdir(name, dir_fd=earlier)
            elif len(kinds) == 1 and (is_complete or kinds != {stat.S_IFREG} or _is_prefix(name, earlier, current)):
                os.unlink(name, dir_fd=earlier)


def _is_prefix(name: str, earlier: int, current: int) -> bool:
    with _opened(name, earlier, os.O_RDONLY) as old, _opened(name, current, os.O_RDONLY) as new:
        while chunk := os.read(old, _CHUNK_BYTES):
            if chunk != os.read(new, len(chunk)):
                return False
    return True


def note_start(run: Path, start: int) -> None:
    """Record which paths exist when a strategy starts, so that ``restore`` can repeat their deletion."""
    for listing in (run / REPLAY).glob("paths-*"):
        if not listing.with_name(listing.name.replace("paths", "files")).exists():  # its strategy left no copy
            with writing(listing):
                listing.unlink()
    if (run / FILES).exists():
        write_atomic(run / REPLAY / f"paths-{start}", json.dumps([path for path, _ in _walk(run / FILES)]))


@contextlib.contextmanager
def saving(run: Path, start: int, calls: int) -> Iterator[None]:
    """Copy the files for the snapshot that the block writes, and then delete the copy for the one that it replaces.

    Args:
        run: The journal's directory.
        start: Where the strategy starts in the recording.
        calls: The number of calls before the snapshot.
    """
    copy, partial = _copy_of(run, start, calls), run / REPLAY / "files.part"
    older = [path for path in copy.parent.glob("*") if path != copy]
    try:
        if (run / FILES).exists() and not copy.exists():
            _remove(partial)
            partial.mkdir()
            with _opened(run / FILES) as source, _opened(partial) as target:
                _copy_tree(source, target, older[0] if older else None, _Budget(run / REPLAY, copy.parent))
            copy.parent.mkdir(exist_ok=True)
            partial.rename(copy)
            sync_directory(copy.parent)
    except (OSError, RecursionError) as err:
        log.warning("cannot copy the app's files for its snapshot, so a restart will find its latest files: %s", err)
    yield
    with writing(copy):
        for path in (*older, partial):
            _remove(path)


def restore(run: Path, start: int, calls: int) -> None:
    """Write a snapshot's files to the working directory. One whose copy failed gets the latest files."""
    copy = _copy_of(run, start, calls)
    if (copy := copy if copy.exists() else run / EARLIER_FILES).exists():
        with writing(run / FILES), _opened(copy) as source, _opened(run / FILES) as target:
            listing = run / REPLAY / f"paths-{start}"
            initial = set(json.loads(listing.read_bytes())) if listing.exists() else set()
            deleted = initial - {path for path, _ in _walk(copy)}
            for path, parent in _walk(run / FILES):  # other paths stay: they may be named after the time of the restart
                for remove in (os.unlink, os.rmdir) if path in deleted else ():
                    with contextlib.suppress(OSError):
                        remove(Path(path).name, dir_fd=parent)
            _copy_tree(source, target, None)


def _walk(directory: Path) -> Iterator[tuple[str, int]]:
    """Yield each relative path with its open parent, children first."""
    with contextlib.suppress(OSError, RecursionError):
        for folder, folders, names, parent in os.fwalk(directory, topdown=False):
            yield from ((str(Path(folder, name).relative_to(directory)), parent) for name in (*folders, *names))


def _copy_of(run: Path, start: int, calls: int) -> Path:
    return run / REPLAY / f"files-{start}" / str(calls)


def _copy_tree(source: int, target: int, previous: Path | None, budget: _Budget | None = None, depth: int = 0) -> None:
    """Copy between open directories, with hard links to the unchanged files of a previous copy.

    A confined app's threads can replace any entry meanwhile, so each is opened relative to its parent, never through
    a link.
    """
    for name in os.listdir(source):
        found, before = os.lstat(name, dir_fd=source), previous and previous / name
        if budget:
            budget.spend(found, depth)
        before = before if before and not before.is_symlink() and before.exists() else None
        with contextlib.suppress(FileNotFoundError):
            present = os.lstat(name, dir_fd=target)
            is_reusable = stat.S_ISREG(found.st_mode) and stat.S_ISREG(present.st_mode) and present.st_nlink == 1
            if not is_reusable and not stat.S_ISDIR(present.st_mode):
                os.unlink(name, dir_fd=target)
        if stat.S_ISLNK(found.st_mode):
            os.symlink(os.readlink(name, dir_fd=source), name, dir_fd=target)
        elif stat.S_ISDIR(found.st_mode):
            with contextlib.suppress(FileExistsError):
                os.mkdir(name, dir_fd=target)
            with _opened(name, source) as inner_source, _opened(name, target) as inner_target:
                _copy_tree(inner_source, inner_target, before, budget, depth + 1)
        elif before and (before.stat().st_size, before.stat().st_mtime_ns) == (found.st_size, found.st_mtime_ns):
            os.link(before, name, dst_dir_fd=target)
        elif stat.S_ISREG(found.st_mode):
            # In place, because the app may have opened its log already.
            with _opened(name, source, os.O_RDONLY) as old, _opened(name, target, os.O_WRONLY | os.O_CREAT) as new:
                size = 0
                while chunk := os.pread(old, min(_CHUNK_BYTES, found.st_size - size), size):
                    size += os.write(new, chunk)
                os.ftruncate(new, size)
                os.fchmod(new, found.st_mode & 0o755 | 0o600)
                os.utime(new, ns=(found.st_atime_ns, found.st_mtime_ns))
                os.fsync(new)
    os.fsync(target)


@contextlib.contextmanager
def _opened(path: Path | str, parent: int | None = None, flags: int | None = None) -> Iterator[int]:
    flags = os.O_DIRECTORY if flags is None else flags
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=parent)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _remove(directory: Path) -> None:
    if directory.exists():
        quotas.clear(directory)
        directory.rmdir()
