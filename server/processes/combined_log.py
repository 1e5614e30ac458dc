"""Merge the log files of the centre's processes into one live stream, the output of ``fl server up``.

On a terminal a line reads ``12:03:04 gateway       listening on 0.0.0.0:8443``. Otherwise each line is a JSON object
for log collectors, with ``ts`` (Unix time in seconds), ``part`` (the component), ``level`` and ``message``.
"""

from __future__ import annotations

import dataclasses
import json
import re
import time
from collections.abc import Callable
from pathlib import Path

MAX_READ_BYTES = 1 << 20
MAX_MESSAGE_CHARS = 4000
"""Messages are truncated to this many characters."""

COLOUR = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
LINE = re.compile(
    r"(?:\d{4}-\d\d-\d\d[ T][\d:,.]+\S*\s+)?(DEBUG|INFO|WARNING|WARN|ERROR|CRITICAL|EXCEPTION)\b\s*:?\s*(.*)"
)
ROUTINE_LINE = re.compile(
    r"\[uvicorn\.access\] .* [23]\d\d$|\[Fleet\.\w+\]|ControlServicer\.(?:List|Stream)|\[\w+\.\w+\] HTTP Request:"
)
"""Matches the lines logged for each successful request. They would flood the stream, so they stay in their file."""
LEVELS = {"WARN": "warning", "CRITICAL": "error", "EXCEPTION": "error"}


@dataclasses.dataclass(slots=True)
class _Followed:
    part: str
    path: Path
    offset: int
    level: str = "info"
    rest: bytes = b""


class CombinedLog:
    """Follows log files and writes their new lines to one output.

    Args:
        write: Called with each line, without a newline.
        as_json: Whether to write JSON.
    """

    def __init__(self, write: Callable[[str], object], *, as_json: bool) -> None:
        self._write, self._as_json = write, as_json
        self._followed: dict[Path, _Followed] = {}

    def follow(self, part: str, path: Path) -> None:
        """Start following a file from its current end. Does nothing if the file is already followed."""
        if path not in self._followed:
            self._followed[path] = _Followed(part, path, path.stat().st_size if path.exists() else 0)

    def say(self, message: str, *, part: str = "fl", level: str = "info") -> None:
        """Write one message, by default on behalf of ``fl`` itself."""
        now_s = time.time()
        text = COLOUR.sub("", message)[:MAX_MESSAGE_CHARS]
        if self._as_json:
            facts = {"ts": round(now_s, 3), "part": part, "level": level, "message": text}
            self._write(json.dumps(facts, ensure_ascii=False))
        else:
            mark = "" if level in ("info", "debug") else f"{level}: "
            # Control characters could manipulate the terminal, and a line break could forge a log line.
            plain = "".join(letter if letter.isprintable() else " " for letter in text)
            self._write(f"{time.strftime('%H:%M:%S', time.localtime(now_s))} {part:<19} {mark}{plain}")

    def poll(self) -> None:
        """Write the lines added since the last call. Call this regularly."""
        for entry in self._followed.values():
            for line in _fresh(entry):
                if line.strip():
                    entry.level, message = parse(line, entry.level)
                    if entry.level in ("debug", "info") and ROUTINE_LINE.match(message):
                        continue
                    self.say(message, part=entry.part, level=entry.level)


def parse(line: str, before: str) -> tuple[str, str]:
    """Return a line's level and message. A line without a level, as in a traceback, inherits the previous level.

    Example:
        >>> parse("2026-01-31 12:03:04,123 WARNING server.centre: late", "info")
        ('warning', 'server.centre: late')
        >>> parse("  File x, line 3", "error")
        ('error', '  File x, line 3')
    """
    plain = COLOUR.sub("", line).rstrip()
    found = LINE.match(plain)
    if found is None:
        return before, plain
    return LEVELS.get(found[1], found[1].lower()), found[2]


def _fresh(entry: _Followed) -> list[str]:
    """Return the complete lines added since the last read. A truncated file is read from the start."""
    try:
        with entry.path.open("rb") as file:
            size = file.seek(0, 2)
            if size < entry.offset:
                entry.offset, entry.rest = 0, b""
            file.seek(entry.offset)
            content = file.read(MAX_READ_BYTES)
    except OSError:
        return []
    entry.offset += len(content)
    *lines, entry.rest = (entry.rest + content).split(b"\n")
    if len(entry.rest) > MAX_READ_BYTES:
        lines, entry.rest = [*lines, entry.rest], b""
    return [line.decode(errors="replace") for line in lines]
