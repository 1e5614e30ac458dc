"""Lists and reads the files that a Flower app's ServerApp wrote.

The app is untrusted and may still be running. Each part of a path is therefore opened relative to its parent's
descriptor and without following links, so that swapping a directory for a link cannot lead outside the run's files.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import itertools
import os
import re
import stat
import time
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from fl.config.names import printable
from fl.errors import BusyError, InputError
from fl.journal.app_run import RETAINED_FILES, output_directory
from server.home import Home
from server.store.tables import Run
from server.views.page import NotFoundError, Page, check_limit

CHUNK_BYTES = 1024**2
MAX_DEPTH = 32
ZIP_TIMES_S = (315_532_800, 4_354_819_198)
"""A ZIP archive stores only the years 1980 to 2107."""
_UNSAFE = re.compile(r"[\x00-\x1f\x7f-\x9f\\\ud800-\udfff]|^[A-Za-z]:")
"""Control characters, bytes that are not UTF-8, and the separators and drives of Windows."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunFile:
    """A file of a run."""

    path: str
    """Relative to the ServerApp's working directory."""
    size_bytes: int
    modified_s: float
    skipped: str = ""
    """Why it cannot be downloaded, such as ``symbolic link``; empty if it can."""


def directory_of(home: Home, run: Run) -> Path:
    """Return the directory of a run's files, or raise ``InputError`` if the run is not a Flower app."""
    if not run.is_app:
        raise InputError(
            f"run {run.name} is not a Flower app, so it has no files",
            hint="fl model download returns its model, and fl run export its results",
        )
    return output_directory(home.runs / run.name)


def is_safe(path: str) -> bool:
    """Return whether a path is valid text, and stays inside any directory that it is appended to."""
    return not _UNSAFE.search(path) and {"", ".", ".."}.isdisjoint(path.split("/"))


def page(root: Path, limit: int, after: str = "") -> Page[RunFile]:
    """Return a page of files, sorted by path. The cursor is in hexadecimal, because a name need not be text."""
    try:
        start = os.fsdecode(bytes.fromhex(after)).split("/")
    except ValueError:
        raise InputError(f"after is {after[:40]!r}, which is not a valid cursor", hint="omit after") from None
    found = list(itertools.islice(walk(root, after=tuple(start)), check_limit(limit) + 1))
    items = (dataclasses.replace(file, path=printable(file.path)) if file.skipped else file for file in found[:limit])
    return Page(tuple(items), os.fsencode(found[limit - 1].path).hex() if len(found) > limit else None)


def walk(root: Path, folder: tuple[str, ...] = (), after: tuple[str, ...] = ()) -> Iterator[RunFile]:
    """Yield everything except the directories that can be entered, sorted by path."""
    with contextlib.ExitStack() as stack:
        try:
            stack.callback(os.close, descriptor := _open(root, folder, os.O_DIRECTORY))
            names = os.listdir(descriptor)
        except (FileNotFoundError, NotADirectoryError):  # the app has not started, or has just removed it
            return
        retained = [RETAINED_FILES] if not folder and (root.parent / RETAINED_FILES).is_dir() else []
        for name in sorted({*names, *retained}):
            if (parts := (*folder, name)) < after[: len(parts)]:
                continue
            if name in retained:
                yield from walk(root, parts, after)
                continue
            try:
                found = os.lstat(name, dir_fd=descriptor)
            except FileNotFoundError:
                continue
            skipped = _skip_reason(parts, found.st_mode, descriptor)
            if stat.S_ISDIR(found.st_mode) and not skipped:
                yield from walk(root, parts, after)
            elif parts > after:
                size_bytes, modified_s = 0 if skipped else found.st_size, min(max(found.st_mtime, 0), ZIP_TIMES_S[1])
                yield RunFile(path="/".join(parts), size_bytes=size_bytes, modified_s=modified_s, skipped=skipped)


def _skip_reason(parts: Sequence[str], mode: int, parent: int) -> str:
    if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode):
        return "symbolic link" if stat.S_ISLNK(mode) else "special file"
    if not is_safe("/".join(parts)) or len(parts) > MAX_DEPTH:
        return "unsupported path"
    needed = os.R_OK | os.X_OK if stat.S_ISDIR(mode) else os.R_OK
    return "" if os.access(parts[-1], needed, dir_fd=parent) else "unreadable"


def _open(root: Path, parts: Sequence[str], flags: int = 0) -> int:
    flags |= os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # opening a named pipe would block
    if parts and parts[0] == RETAINED_FILES and (root.parent / RETAINED_FILES).is_dir():
        root = root.parent  # shown among the app's files, but stored outside its reach and its quota
    descriptor = os.open(root, flags)
    for part in parts:
        parent = descriptor
        try:
            descriptor = os.open(part, flags, dir_fd=parent)
        finally:
            os.close(parent)
    return descriptor


def open_file(root: Path, path: str) -> tuple[BinaryIO, os.stat_result]:
    """Open a regular file, and return it with its status. Anything else raises ``NotFoundError``."""
    with contextlib.suppress(OSError):
        if is_safe(path):
            descriptor = _open(root, path.split("/"))
            if stat.S_ISREG((found := os.fstat(descriptor)).st_mode):
                return open(descriptor, "rb"), found
            os.close(descriptor)
    run = root.parent.name
    raise NotFoundError(f"run {run} has no readable file {printable(path, 200)}", hint=f"fl run files {run}")


def chunks(file: BinaryIO, opened: os.stat_result) -> Iterator[bytes]:
    """Yield a file's content and close it. A change raises ``BusyError``, so that two versions are never mixed."""
    with file:
        left_bytes = opened.st_size
        while left_bytes:
            chunk = file.read(min(left_bytes, CHUNK_BYTES))
            if not chunk or os.fstat(file.fileno()).st_mtime_ns != opened.st_mtime_ns:
                raise BusyError("the app changed a file during its download")
            left_bytes -= len(chunk)
            yield chunk


class _Pipe(io.RawIOBase):
    """Collects the output of ``zipfile``, which never rewrites a stream that cannot seek."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []

    def write(self, data: Any) -> int:
        self._pieces.append(bytes(data))
        return len(data)

    def take(self) -> bytes:
        pieces, self._pieces = self._pieces, []
        return b"".join(pieces)


def archive(root: Path, files: Sequence[RunFile]) -> Iterator[bytes]:
    """Yield a ZIP archive of files. It is not compressed, because checkpoints would barely shrink."""
    pipe = _Pipe()
    with zipfile.ZipFile(pipe, "w") as zipped:
        for listed in files:
            file, opened = open_file(root, listed.path)
            member = zipfile.ZipInfo(listed.path, time.gmtime(max(listed.modified_s, ZIP_TIMES_S[0]))[:6])
            member.file_size, member.external_attr = opened.st_size, (stat.S_IFREG | 0o644) << 16
            with file, zipped.open(member, "w") as content:
                for chunk in chunks(file, opened):
                    content.write(chunk)
                    yield pipe.take()
    yield pipe.take()
