"""The output of a run's ServerApp, in ``logs/serverapp.log`` of its journal, across all of the run's attempts.

Each line starts with its time, as in ``kubectl logs --timestamps``. Times increase strictly, so the time of the last
line is a reader's position, and it stays valid when the file is rotated (``fl.system.logs.log_rotation``).
"""

from __future__ import annotations

import contextlib
import datetime
import os
import re
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from fl.system.files import state_directory, write_atomic
from fl.system.files.file_errors import writing
from fl.system.logs import log_rotation

DIRECTORY, FILE, LOCK = "logs", "serverapp.log", "lock"
DEFAULT_MAX_BYTES = 8 * log_rotation.MIB
MAX_LINE_CHARS = 16_384
"""A longer line is split."""
RESTART_LINE = "--- run {name} was resumed ---"

_STAMP = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z ")
_BLOCK_BYTES = 128 * 1024


class Line(NamedTuple):
    """One line, without its line break."""

    at_us: int
    """Unix time in microseconds."""
    text: str

    @property
    def stamped(self) -> str:
        """The line as it is stored: its time in UTC and its text."""
        seconds, micros = divmod(self.at_us, 10**6)
        return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{micros:06d}Z {self.text}"


def path_of(journal: Path) -> Path:
    """Return the path of a run's log."""
    return journal / DIRECTORY / FILE


def rotation() -> log_rotation.Rotation:
    """Return the configured bounds of a run's log; raises ``ConfigError`` if they are invalid."""
    return log_rotation.Rotation.from_environment(log_rotation.RUN_SIZE_ENV_VAR, DEFAULT_MAX_BYTES)


class Writer:
    """Appends to a run's log. Thread-safe. Lines that cannot be written are dropped, because the run matters more.

    Args:
        journal: The run's directory.

    Attributes:
        is_continuation: Whether the log already had lines.

    Raises:
        OSError: If the log cannot be opened.
    """

    def __init__(self, journal: Path) -> None:
        self._path, self._rotation = path_of(journal), rotation()
        self._path.parent.mkdir(exist_ok=True)
        self._last_us = last_time_us(log_rotation.files(self._path))
        self.is_continuation = self._last_us > 0
        self._mutex = threading.RLock()  # a signal handler may print
        self._file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        self._lock = os.open(self._path.with_name(LOCK), os.O_RDWR | os.O_CREAT, 0o600)
        with contextlib.suppress(OSError):  # the previous ServerApp may still be exiting
            os.lockf(self._lock, os.F_TLOCK, 0)

    def append(self, texts: Iterable[str]) -> None:
        """Write lines that have no line breaks."""
        with self._mutex:
            lines = []
            for text in map(state_directory.abbreviate, texts):
                for start in range(0, len(text) or 1, MAX_LINE_CHARS):
                    self._last_us = max(self._last_us + 1, time.time_ns() // 1000)
                    lines.append(Line(self._last_us, text[start : start + MAX_LINE_CHARS]))
            content = encode(lines)
            with contextlib.suppress(OSError):
                size_bytes = os.fstat(self._file).st_size
                is_torn = size_bytes and os.pread(self._file, 1, size_bytes - 1) != b"\n"  # by a crash or a full disk
                os.write(self._file, b"\n" + content if is_torn else content)
                if size_bytes + len(content) > self._rotation.max_bytes:
                    self._rotation.apply(self._path)

    def close(self) -> None:
        """Close the log."""
        os.close(self._file)
        os.close(self._lock)


def replace(journal: Path, lines: Sequence[Line]) -> None:
    """Replace a log that no process is writing, keeping as many of the last lines as its bounds allow.

    Raises:
        StorageError: If it cannot be written.
    """
    path, bounds, content = path_of(journal), rotation(), encode(lines)
    if (excess := len(content) - bounds.max_bytes * (1 + bounds.backups)) > 0:
        content = content[content.find(b"\n", excess) + 1 :]
    with writing(path):
        path.parent.mkdir(exist_ok=True)
    write_atomic(path, content, mode=0o600)


def is_being_written(journal: Path) -> bool:
    """Return whether another process has a run's log open. A ServerApp prints its last lines after the run's end."""
    try:
        with path_of(journal).with_name(LOCK).open("rb") as lock:
            try:
                os.lockf(lock.fileno(), os.F_TEST, 0)
            except (BlockingIOError, PermissionError):
                return True
    except OSError:
        pass
    return False


def read(files: Sequence[Path], after_us: int = 0) -> list[Line]:
    """Return the lines after a time, reading only the ends of the files that have them.

    Args:
        files: The files of one log, newest first. They may overlap, as they do during a rotation, or be missing.
        after_us: Unix time in microseconds.

    Raises:
        OSError: If a file cannot be read.
    """
    found: list[Line] = []
    for path in files:
        lines = _read_end(path, after_us)
        found[:0] = [line for line in lines if line.at_us > after_us and (not found or line.at_us < found[0].at_us)]
        if lines and lines[0].at_us <= after_us:
            break
    return found


def last_time_us(files: Sequence[Path]) -> int:
    """Return the time of a log's last line, or 0. ``files`` is as for ``read``."""
    return next((lines[-1].at_us for path in files if (lines := _read_end(path, 2**63))), 0)


def encode(lines: Iterable[Line]) -> bytes:
    """Return lines in the format of the file."""
    return "".join(f"{line.stamped}\n" for line in lines).encode(errors="replace")


def _read_end(path: Path, after_us: int) -> list[Line]:
    """Return a file's last complete lines, starting with one that is not after the time if there is one."""
    try:
        file = path.open("rb")
    except (FileNotFoundError, NotADirectoryError):
        return []
    with file:
        size_bytes = os.fstat(file.fileno()).st_size
        length = _BLOCK_BYTES if after_us else size_bytes
        while True:
            start = file.seek(max(0, size_bytes - length))
            complete = file.read(size_bytes - start).split(b"\n")[bool(start) : -1]
            lines = [line for raw in complete if (line := _decode(raw))]
            if not start or (lines and lines[0].at_us <= after_us):
                return lines
            length *= 8


def _decode(raw: bytes) -> Line | None:
    if (stamp := _STAMP.match(raw)) is None:
        return None
    try:
        at = datetime.datetime.fromisoformat(stamp[0][:-1].decode())
    except ValueError:
        return None
    return Line(round(at.timestamp() * 10**6), raw[stamp.end() :].decode(errors="replace"))
