"""Hash-chained JSON lines. Each checksum covers the previous one, so corruption anywhere in a file is detected."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

_KEY, _LENGTH = ',"check":"', 16
_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)


def encode_line(fields: Mapping[str, Any], previous: str) -> tuple[bytes, str]:
    """Return the encoded line, with its newline, and its checksum.

    Args:
        fields: The line's content; ``seq`` is its sequence number.
        previous: The previous line's checksum; empty for the first line.
    """
    body = _ENCODER.encode(fields)
    check = _checksum(previous, body)
    return f'{body[:-1]}{_KEY}{check}"}}\n'.encode(), check


def decode_line(line: bytes, seq: int, previous: str) -> dict[str, Any] | None:
    """Decode a line without its newline, including ``check``; ``None`` if it is corrupt or out of sequence."""
    try:
        body, key, rest = line.decode().rpartition(_KEY)
        check = _checksum(previous, body + "}")
        if not key or rest != f'{check}"}}':
            return None
        fields: dict[str, Any] = json.loads(body + "}")
    except ValueError:
        return None
    return {**fields, "check": check} if fields.get("seq") == seq else None


def _checksum(previous: str, body: str) -> str:
    return hashlib.sha256(f"{previous}\n{body}".encode()).hexdigest()[:_LENGTH]
