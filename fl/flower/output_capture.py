"""Copies what a ServerApp's process prints to its run's log (``fl.journal.run_log``)."""

from __future__ import annotations

import collections
import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path

from fl.journal import run_log
from fl.system.files import state_directory

MAX_WAITING_LINES = 1000


class OutputCapture:
    """Splits output into lines, and keeps them until the run's directory is known.

    Attributes:
        find_journal: Returns the run's directory, or ``None`` if it is not known yet or the run has none.
    """

    def __init__(self) -> None:
        self.find_journal: Callable[[], Path | None] = lambda: None
        self._writer: run_log.Writer | None = None
        self._waiting: collections.deque[str] = collections.deque(maxlen=MAX_WAITING_LINES)
        self._rest = ""
        self._mutex = threading.RLock()
        self._upload_bytes_left = run_log.rotation().max_bytes
        os.register_at_fork(after_in_child=self._after_fork)

    def write(self, text: str) -> str:
        """Record output, and return the complete lines for SuperLink's copy, which ends at the size of one log file."""
        with self._mutex:
            *lines, self._rest = (self._rest + text).split("\n")
            if len(self._rest) >= run_log.MAX_LINE_CHARS:
                lines, self._rest = [*lines, self._rest], ""
            if not lines:
                return ""
            if writer := self._open():
                writer.append(lines)
                if self._upload_bytes_left < 0:
                    return ""
            else:
                self._waiting.extend(lines)
            copy = state_directory.abbreviate("\n".join(lines) + "\n")
            self._upload_bytes_left -= len(copy)
            return copy

    def begin(self, find_journal: Callable[[], Path | None]) -> None:
        """Start the run's log at once, so that it also shows an attempt that is killed before its next line."""
        with self._mutex:
            self.find_journal = find_journal
            self._open()

    def flush(self) -> str:
        """End an incomplete line, and write the lines that waited for the run's directory. Returns as ``write``."""
        with self._mutex:
            self._open()
            return self.write("\n") if self._rest else ""

    def _open(self) -> run_log.Writer | None:
        if self._writer is None and (journal := self.find_journal()):
            with contextlib.suppress(OSError):  # the next line tries again
                self._writer = run_log.Writer(journal)
                restart = [run_log.RESTART_LINE.format(name=journal.name)] if self._writer.is_continuation else []
                self._writer.append([*restart, *self._waiting])
        return self._writer

    def _after_fork(self) -> None:
        """Stop recording in a forked process, in which another thread may hold the locks."""
        self._mutex, self._writer, self.find_journal = threading.RLock(), None, lambda: None
