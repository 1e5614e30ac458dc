"""The marks that a site reports and the centre keeps, so that the site notices a new or restored state directory.

A mark is a counter that never decreases, optionally followed by a digest: ``12`` or ``12:9f86…``. The centre keeps the
highest mark of each name, and returns them whenever the site connects or reports.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Mapping

REPLIES = "replies"
"""The number of replies in the egress log, with a digest of the last one's entry."""
CHARGES = "charges"
"""The number of charges in all privacy ledgers together."""
UNPROTECTED = "unprotected"
"""The number of replies that left without verified noise."""
SPENT = "spent_"
"""Starts the name of each privacy budget's total; see ``edge.owner.egress.spending``."""
MAX_MARKS = 128

_MAX_RHO = 1e6
_DOUBLE = struct.Struct(">d")
_NAME = re.compile(r"[a-z_]{1,32}")
_MARK = re.compile(r"([0-9]{1,15})(?::([0-9a-f]{1,64}))?")


def encode(count: int, digest: str = "") -> str:
    """Return a mark."""
    return f"{count}:{digest}" if digest else str(count)


def decode(mark: str) -> tuple[int, str]:
    """Return the counter and the digest of a valid mark."""
    count, _, digest = mark.partition(":")
    return int(count), digest


def encode_total(charges: int, rho: float) -> str:
    """Return the mark of a budget's total, when all ledgers together had this many charges."""
    return encode(charges, _DOUBLE.pack(rho).hex())


def totals(stored: Mapping[str, str]) -> dict[str, float]:
    """Return the valid totals of a site's latest report, as ρ by the name of their mark.

    Example:
        >>> totals({"spent_a": encode_total(7, 0.5), "spent_b": encode_total(3, 0.25)})
        {'spent_a': 0.5}
    """
    decoded = {name: decode(mark) for name, mark in stored.items() if name.startswith(SPENT)}
    latest = max((count for count, _ in decoded.values()), default=0)
    found = {}
    for name, (count, value) in decoded.items():
        if count == latest and len(value) == 2 * _DOUBLE.size:
            (found[name],) = _DOUBLE.unpack(bytes.fromhex(value))
    return {name: rho for name, rho in found.items() if 0 < rho <= _MAX_RHO}


def parse(text: str) -> dict[str, str]:
    """Return the valid marks of a JSON object, and none for any other text."""
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        return {}
    return highest({}, found) if isinstance(found, dict) else {}


def highest(stored: Mapping[str, str], reported: Mapping[str, object]) -> dict[str, str]:
    """Merge reported marks into the stored ones. An invalid mark, or one whose counter is not higher, is ignored.

    Example:
        >>> highest({"charges": "7", "replies": "9:aa"}, {"charges": "3", "replies": "10:bb"})
        {'charges': '7', 'replies': '10:bb'}
    """
    merged = dict(stored)
    for name, mark in reported.items():
        if not (isinstance(mark, str) and _MARK.fullmatch(mark) and _NAME.fullmatch(name)):
            continue
        if decode(mark)[0] > decode(merged[name])[0] if name in merged else len(merged) < MAX_MARKS:
            merged[name] = mark
    return merged
