"""What a run's ServerApp printed, as people want to read it."""

from __future__ import annotations

import re

PLUMBING = re.compile(
    r"^(?:\x1b\[\d+m)?(?:INFO|DEBUG)\b[\s:]*(?:\x1b\[0m)?[\s:]*(?:httpx[\s:]+)?HTTP Request: .*\n?", re.MULTILINE
)
"""A line of httpx for each message to SuperLink: thousands between two that say something."""
COLOUR = re.compile(r"\x1b\[[\d;]*m")
"""Flower colours its levels, whoever reads them."""


def readable(text: str) -> str:
    r"""The lines without those of our own plumbing, and without codes for a terminal.

    Example:
        >>> readable("INFO HTTP Request: POST http://127.0.0.1:9091/x\nINFO round 1: asking 3 of 3 sites\n")
        'INFO round 1: asking 3 of 3 sites\n'
        >>> readable("\x1b[92mINFO \x1b[0m: done")
        'INFO : done'
    """
    return COLOUR.sub("", PLUMBING.sub("", text))
