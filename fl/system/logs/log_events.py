"""Log events: parsed from the lines of a process's log file, and rendered as one line of text or JSON.

The files mix fedfleet's records (``fl.system.logs.log_records``) with Flower's, and with whatever a process prints,
such as the traceback of an uncaught exception. JSON uses the field names of the Elastic Common Schema (ECS) 8.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
import re
import time
from collections.abc import Mapping

from fl.system.logs.log_records import FIELDS, INDENT

ECS_VERSION = "8.11.0"
MAX_MESSAGE_CHARS = 4000
"""Messages are truncated to this many characters."""
MAX_TRACEBACK_CHARS = 12_000
"""Tracebacks are truncated to their last characters, which have the cause."""

COLOUR = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
LINE = re.compile(
    r"(?:\d{4}-\d\d-\d\d[ T][\d:,.]+\S*\s+)?(DEBUG|INFO|WARNING|WARN|ERROR|CRITICAL|EXCEPTION)\b\s*:?\s*(.*)"
)
LEVELS = {"WARN": "warning", "CRITICAL": "error", "EXCEPTION": "error"}

_TIME = re.compile(r"\d{4}-\d\d-\d\d[ T][\d:,.]+\S*")
_TRACEBACK = re.compile(r"[ +|]*(?:(?:Exception Group )?Traceback \(most recent call last\):|Fatal Python error:)")
_EXCEPTION = re.compile(r"([A-Za-z_][\w.<>]*)(?:: (.*))?")
_LOGGER = re.compile(r"\[?(\w+(?:\.\w+)+)[:\]] ")


@dataclasses.dataclass(slots=True, kw_only=True)
class Event:
    """One log event."""

    part: str
    """The component, such as ``gateway`` or ``link``."""
    level: str
    message: str
    at_s: float = dataclasses.field(default_factory=time.time)
    fields: Mapping[str, object] = dataclasses.field(default_factory=dict)
    """Any of ``FIELDS``."""
    traceback: str = ""

    @classmethod
    def from_line(cls, part: str, line: str) -> Event:
        """Return the event that a line starts. The line has no colour codes."""
        if _TRACEBACK.match(line):
            return cls(part=part, level="error", message="", traceback=line)
        level, message = parse(line, "error" if line.startswith("fl: error:") else "info")
        event = cls(part=part, level=level, message=message)
        if stamp := _TIME.match(line):
            with contextlib.suppress(ValueError, OverflowError):
                event.at_s = datetime.datetime.fromisoformat(stamp[0]).timestamp()
            if message.startswith('{"'):
                with contextlib.suppress(ValueError, RecursionError):
                    event.fields, end = json.JSONDecoder().raw_decode(message)
                    event.message = message[end:].lstrip()
        return event

    def absorb(self, line: str) -> bool:
        """Add the next line of the file if it continues this event, and return whether it does.

        An indented line always does. Other lines without a level continue a warning or an error, because Flower
        indents neither its tracebacks nor its multi-line messages.
        """
        if LINE.match(line) or not (line.startswith((" ", "\t")) or self.level in ("warning", "error")):
            return False
        if not self.traceback and _TRACEBACK.match(line):
            self.traceback = line
        elif self.traceback:
            first, _, rest = f"{self.traceback}\n{line}".partition("\n")
            self.traceback = f"{first}\n{rest[-MAX_TRACEBACK_CHARS:]}"
        else:
            self.message = f"{self.message}\n{line.removeprefix(INDENT)}"[:MAX_MESSAGE_CHARS]
        return True

    def as_json(self) -> str:
        """Return one JSON object. ``ts``, ``part`` and ``level`` predate the ECS fields, and collide with none."""
        stamp = datetime.datetime.fromtimestamp(self.at_s, datetime.UTC).isoformat(timespec="milliseconds")
        message, lines = self._message(), self._traceback_lines()
        facts: dict[str, object] = {
            "@timestamp": stamp.replace("+00:00", "Z"),
            "log.level": self.level,
            "message": message,
            "ecs.version": ECS_VERSION,
            "service.name": "fedfleet",
            "ts": round(self.at_s, 3),
            "part": self.part,
            "level": self.level,
        }
        if logger := _LOGGER.match(self.message):
            facts["log.logger"] = logger[1]
        for name in FIELDS:
            # Elasticsearch needs one type per field. A Flower run ID is a string because it overflows a long.
            value = self.fields.get(name)
            if value is not None and (name != "round" or isinstance(value, int)):
                facts[f"fedfleet.{name}"] = value if name == "round" else str(value)[:200]
        if lines:
            facts["error.stack_trace"] = "\n".join(lines)
            if exception := self._exception():
                facts |= {"error.type": exception[1], "error.message": (exception[2] or "")[:MAX_MESSAGE_CHARS]}
        return json.dumps(facts)

    def as_text(self) -> list[str]:
        """Return the event's line, followed by the indented lines of its traceback."""
        mark = "" if self.level in ("info", "debug") else f"{self.level}: "
        first = f"{time.strftime('%H:%M:%S', time.localtime(self.at_s))} {self.part:<19} {mark}{self._message()}"
        # Control characters could manipulate the terminal, and a line break could forge a log line.
        lines = [first, *(INDENT + line for line in self._traceback_lines())]
        return ["".join(letter if letter.isprintable() else " " for letter in line) for line in lines]

    def _message(self) -> str:
        if self.message or not self.traceback:
            return COLOUR.sub("", self.message)[:MAX_MESSAGE_CHARS]
        exception = self._exception()
        return (exception[0] if exception else self._traceback_lines()[0])[:MAX_MESSAGE_CHARS]

    def _traceback_lines(self) -> list[str]:
        indent = INDENT if self.traceback.startswith(INDENT) else ""
        return [line.removeprefix(indent) for line in self.traceback.split("\n")] if self.traceback else []

    def _exception(self) -> re.Match[str] | None:
        """Match the line that names the last exception: the one after the last stack frame."""
        lines = self._traceback_lines()
        frames = [number for number, line in enumerate(lines) if line.startswith('  File "')]
        after = [line for line in lines[frames[-1] :] if not line.startswith(" ")] if frames else []
        return _EXCEPTION.fullmatch(after[0]) if after else None


def parse(line: str, before: str) -> tuple[str, str]:
    """Return a line's level and message. A line without a level gets the level ``before``.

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
