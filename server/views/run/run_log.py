"""Cleans up a ServerApp's log for ``fl run log`` and the dashboard."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fl.journal.run_log import Line

HTTP_REQUEST_LINE = re.compile(
    r"^(?:\d{4}-\S+Z )?"
    r"(?:\x1b\[\d+m)?(?:INFO|DEBUG)\b[\s:]*(?:\x1b\[0m)?[\s:]*(?:httpx[\s:]+)?HTTP Request: .*\n?",
    re.MULTILINE,
)
"""The line that httpx logs for each request to SuperLink; there can be thousands between useful lines."""
COLOUR = re.compile(r"\x1b\[[\d;]*m")
"""Flower colours its log levels even when the output is not a terminal."""


def as_text(lines: Iterable[Line], *, timestamps: bool) -> str:
    """Join lines, optionally each after its time in UTC."""
    return "".join(f"{line.stamped if timestamps else line.text}\n" for line in lines)


def readable(text: str) -> str:
    r"""Remove HTTP request lines and ANSI colour codes.

    Example:
        >>> readable("INFO HTTP Request: POST http://127.0.0.1:9091/x\nINFO round 1: asking 3 of 3 sites\n")
        'INFO round 1: asking 3 of 3 sites\n'
        >>> readable("\x1b[92mINFO \x1b[0m: done")
        'INFO : done'
    """
    return COLOUR.sub("", HTTP_REQUEST_LINE.sub("", text))
