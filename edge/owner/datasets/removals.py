"""Marks removals in ``datasets.toml`` itself, where a signature protects them. A mark is a comment."""

from __future__ import annotations

import hashlib
import re
import secrets

from edge.home import Home

_MARK = re.compile(rb"^# removal ([0-9a-f]{16}-[0-9a-f]{16})", re.MULTILINE)


def subject(name: str, path: str) -> str:
    """Return the start of every mark for this dataset. ``path`` is as stored, with any ``$STATE_DIR``."""
    return hashlib.sha256(ascii((name, path)).encode()).hexdigest()[:16]


def new_line(name: str, path: str) -> str:
    return f"# removal {subject(name, path)}-{secrets.token_hex(8)}: ends a removed dataset's approvals; keep it\n"


def read(home: Home) -> frozenset[str]:
    try:
        content = home.datasets.read_bytes().removeprefix(b"\xef\xbb\xbf")
    except OSError:
        return frozenset()
    return frozenset(mark.decode() for mark in _MARK.findall(content))
