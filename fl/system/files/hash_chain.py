"""Hash-chained JSON lines. Each checksum covers the previous one, so corruption anywhere in a file is detected."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

SHORT, FULL = 16, 64
"""Lengths of a checksum in hexadecimal digits. The short one detects corruption. A chain that is anchored elsewhere, as
evidence against deliberate changes, needs the full SHA-256, because a 64-bit collision takes only 2**32 attempts."""

_KEY = ',"check":"'
_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)


def encode_line(fields: Mapping[str, Any], previous: str, length: int = SHORT) -> tuple[bytes, str]:
    """Return the encoded line, with its newline, and its checksum.

    Args:
        fields: The line's content; ``seq`` is its sequence number.
        previous: The previous line's checksum; empty for the first line.
        length: The length of the checksum.
    """
    body = _ENCODER.encode(fields)
    check = _checksum(previous, body, length)
    return f'{body[:-1]}{_KEY}{check}"}}\n'.encode(), check


def decode_line(line: bytes, seq: int, previous: str, length: int = SHORT) -> dict[str, Any] | None:
    """Decode a line without its newline, including ``check``; ``None`` if it is corrupt or out of sequence."""
    try:
        body, key, rest = line.decode().rpartition(_KEY)
        check = _checksum(previous, body + "}", length)
        if not key or rest != f'{check}"}}':
            return None
        fields: dict[str, Any] = json.loads(body + "}")
    except ValueError:
        return None
    return {**fields, "check": check} if fields.get("seq") == seq else None


def _checksum(previous: str, body: str, length: int) -> str:
    return hashlib.sha256(f"{previous}\n{body}".encode()).hexdigest()[:length]
