"""Merges the log files of supervised processes into one stream: the output of ``fl server up`` and ``fl site run``.

Each process writes to its own file, and only the supervisor writes to the stream, from a background thread. A reader
that blocks or disappears therefore stalls no process, and the files stay complete.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import queue
import re
import select
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TextIO

from fl.errors import ConfigError, FLError
from fl.system.files import state_directory
from fl.system.logs import log_rotation
from fl.system.logs.log_events import COLOUR, MAX_TRACEBACK_CHARS, Event

FORMAT_ENV_VAR = "FEDFLEET_LOG_FORMAT"
MAX_READ_BYTES = 1 << 20
MAX_QUEUED_LINES = 5000
"""Lines kept for a blocked reader. Further lines are dropped."""
FLUSH_WITHIN_S = 2.0
REPEAT_AFTER_S = 60.0

ROUTINE_LINE = re.compile(
    r"\[uvicorn\.access\] .* [23]\d\d$|\[Fleet\.\w+\]|ControlServicer\.(?:List|Stream)|\[\w+\.\w+\] HTTP Request:"
)
"""Matches the lines logged for each successful request. They would flood the stream, so they stay in their file."""


def is_request(event: Event) -> bool:
    """Return whether an event only reports a successful request."""
    return event.level in ("debug", "info") and bool(ROUTINE_LINE.match(event.message))


def requested_format() -> str:
    """Return the value of ``FEDFLEET_LOG_FORMAT``: ``text``, ``json``, or empty if it is not set.

    Raises:
        ConfigError: If it has another value.
    """
    value = os.environ.get(FORMAT_ENV_VAR, "")
    if value not in ("", "text", "json"):
        raise ConfigError(f"{FORMAT_ENV_VAR} is {value[:40]!r}, must be text or json")
    return value


@dataclasses.dataclass(slots=True)
class _Followed:
    part: str
    path: Path
    offset: int
    skip: Callable[[Event], bool]
    skips_repeats: bool
    backup: tuple[int, int] | None
    """Identifies the newest rotated file. When it changes, ``offset`` refers to the new one."""
    rest: bytes = b""
    pending: Event | None = None
    """The event that the next line may continue."""
    last: Event | None = None
    """The last event that was written."""


class CombinedLog:
    """Follows log files and writes their new events to one output.

    Args:
        write: Called with each line, without a newline.
        as_json: Whether to write JSON.
    """

    def __init__(self, write: Callable[[str], object], *, as_json: bool) -> None:
        self._write, self._as_json = write, as_json
        self._followed: dict[Path, _Followed] = {}
        self.fields: Mapping[str, object] = {}
        """Fields of every event, such as ``site``."""
        self.state_dir: Path | None = None
        """The directory that ``$STATE_DIR`` stands for in the files. The output has its path instead."""
        self.destination: Path | None = None
        """The file that receives the output, if any. In the state directory, it keeps the placeholder."""

    def follow(
        self, part: str, path: Path, *, skip: Callable[[Event], bool] = is_request, skips_repeats: bool = False
    ) -> None:
        """Start following a file from its current end. Does nothing if the file is already followed.

        Args:
            part: The component that writes the file.
            path: The file, which need not exist yet.
            skip: Selects the events that stay in the file.
            skips_repeats: Whether a message that is repeated consecutively is written only once a minute.
        """
        if path not in self._followed:
            self._followed[path] = _Followed(
                part, path, path.stat().st_size if path.exists() else 0, skip, skips_repeats, _backup_id(path)
            )

    def say(self, message: str, *, part: str = "fl", level: str = "info") -> None:
        """Write one message, by default on behalf of ``fl`` itself."""
        self.emit(Event(part=part, level=level, message=message))
        if level == "warning":  # every exit of a process is reported, so its cause must not be skipped as a repeat
            for entry in self._followed.values():
                entry.last = None

    def emit(self, event: Event) -> None:
        """Write one event."""
        event.fields = {**event.fields, **self.fields}
        event = dataclasses.replace(event, message=self._paths(event.message), traceback=self._paths(event.traceback))
        for line in [event.as_json()] if self._as_json else event.as_text():
            self._write(line)

    def poll(self) -> None:
        """Write the events added since the last call. Call this regularly."""
        for entry in self._followed.values():
            offset = entry.offset
            for raw in _read_new_lines(entry):
                line = COLOUR.sub("", raw).rstrip()
                if line and not (entry.pending and entry.pending.absorb(line)):
                    self._finish(entry)
                    entry.pending = Event.from_line(entry.part, line)
            # Python prints an uncaught exception piece by piece, so a traceback waits until its file stops growing.
            if entry.offset == offset or not (entry.rest or (entry.pending and entry.pending.traceback)):
                self._finish(entry)

    def flush(self) -> None:
        """Write all remaining events, including a traceback that might still grow."""
        self.poll()
        for entry in self._followed.values():
            self._finish(entry)

    def _paths(self, text: str) -> str:
        if self.state_dir is None:
            return text
        if self.destination and self.destination.is_relative_to(self.state_dir.resolve()):
            return state_directory.abbreviate(text, self.state_dir)
        return text.replace(state_directory.PLACEHOLDER, str(self.state_dir.absolute()))

    def _finish(self, entry: _Followed) -> None:
        event, entry.pending, last = entry.pending, None, entry.last
        if event is None or entry.skip(event):
            return
        is_repeat = last and (last.message, last.traceback) == (event.message, event.traceback)
        if entry.skips_repeats and last and is_repeat and 0 <= event.at_s - last.at_s < REPEAT_AFTER_S:
            return
        entry.last = event
        self.emit(event)


@contextlib.contextmanager
def open_log(stream: TextIO | None, *, as_json: bool, logs_errors: bool = False) -> Iterator[CombinedLog]:
    """Yield a log that writes to a stream without ever blocking, and flush it at the end.

    Args:
        stream: ``sys.stdout`` or ``sys.stderr``; ``None`` if the process was started with it closed.
        as_json: Whether to write JSON.
        logs_errors: Whether an exception becomes the last event and an exit status, instead of text on stderr.

    Raises:
        SystemExit: With ``logs_errors``, in place of any exception.
    """
    writer = _Writer(stream, lambda count: _dropped_notice(log, count, as_json=as_json))
    log = CombinedLog(writer.write, as_json=as_json)
    with contextlib.suppress(OSError, ValueError):  # a stream in memory, or a closed one
        log.destination = Path(f"/proc/self/fd/{stream.fileno()}").readlink() if stream else None
    try:
        try:
            yield log
        finally:
            log.flush()
    except (Exception, KeyboardInterrupt) as err:
        if not logs_errors:
            raise
        if isinstance(err, KeyboardInterrupt):
            log.say("interrupted")
            raise SystemExit(130) from None
        if isinstance(err, FLError):
            log.say(err.message_with_hint, level="error")
            raise SystemExit(err.exit_status) from None
        trace = traceback.format_exc().rstrip()[-MAX_TRACEBACK_CHARS:]
        log.emit(Event(part="fl", level="error", message="", traceback=trace))
        raise SystemExit(1) from None
    finally:
        writer.close()


def _dropped_notice(log: CombinedLog, count: int, *, as_json: bool) -> str:
    message = f"{count} log lines were dropped because the output was blocked; the log files are complete"
    event = Event(part="fl", level="warning", message=message, fields=log.fields)
    return event.as_json() if as_json else event.as_text()[0]


class _Writer:
    """Writes lines from a background thread, and drops them if the stream is blocked or closed."""

    def __init__(self, stream: TextIO | None, notice: Callable[[int], str]) -> None:
        self._stream, self._notice = stream, notice
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._dropped = 0
        self._thread = threading.Thread(target=self._run, name="log writer", daemon=True)
        self._thread.start()

    def write(self, line: str) -> None:
        if self._lines.qsize() >= MAX_QUEUED_LINES:
            self._dropped += 1
        else:
            self._report_dropped()
            self._lines.put(line)

    def close(self) -> None:
        self._report_dropped()
        self._lines.put(None)
        self._thread.join(FLUSH_WITHIN_S)

    def _report_dropped(self) -> None:
        if self._dropped:
            self._lines.put(self._notice(self._dropped))
            self._dropped = 0

    def _run(self) -> None:
        while (line := self._lines.get()) is not None:
            if self._stream is not None:
                with contextlib.suppress(OSError, ValueError):  # the reader has gone, or the disk is full
                    _write_all(self._stream, line + "\n")


def _write_all(stream: TextIO, text: str) -> None:
    """Write to the file descriptor, because a thread that blocks with the stream's lock would abort Python's exit."""
    try:
        fd = stream.fileno()
    except OSError:  # a stream in memory
        stream.write(text)
        return
    content = text.encode(errors="replace")
    while content:
        try:
            content = content[os.write(fd, content) :]
        except BlockingIOError:
            select.select([], [fd], [])


_backup_of = functools.lru_cache(log_rotation.backup_of)  # building the path takes longer than the system call


def _backup_id(log: Path) -> tuple[int, int] | None:
    try:
        status = _backup_of(log).stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns


def _read_new_lines(entry: _Followed) -> list[str]:
    """Return the complete lines added since the last read, starting with those that a rotation has moved."""
    content = b""
    if (backup := _backup_id(entry.path)) != entry.backup and backup is not None:
        content = _read(log_rotation.backup_of(entry.path), entry)
        if len(content) < MAX_READ_BYTES:
            entry.backup, entry.offset = backup, 0
    if len(content) < MAX_READ_BYTES:
        content += _read(entry.path, entry)
    *lines, entry.rest = (entry.rest + content).split(b"\n")
    if len(entry.rest) > MAX_READ_BYTES:
        lines, entry.rest = [*lines, entry.rest], b""
    return [line.decode(errors="replace") for line in lines]


def _read(path: Path, entry: _Followed) -> bytes:
    """Read from the entry's offset, and advance it. A truncated file is read from the start."""
    try:
        if path.stat().st_size == entry.offset:
            return b""
        with path.open("rb") as file:
            if file.seek(0, os.SEEK_END) < entry.offset:
                entry.offset, entry.rest = 0, b""
            file.seek(entry.offset)
            content = file.read(MAX_READ_BYTES)
    except OSError:
        return b""
    entry.offset += len(content)
    return content
