"""Adapts values from sites and apps, so that both databases accept them and treat them alike.

A value that a database refuses would stop a journal's ingestion for good, because each retry meets the same line.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from typing import Any

from sqlalchemy import SQLColumnExpression, collate
from sqlalchemy.orm import Session

MAX_BIG_INTEGER = 2**63 - 1
SUMMED_MEASUREMENTS = ("energy_j", "wall_s", "cpu_s")
"""The keys of a resource report that the database casts to numbers and sums."""

_UNSTORABLE = re.compile(r"[\x00\ud800-\udfff]")


def storable_text(text: str) -> str:
    """Replace NUL, which PostgreSQL refuses, and surrogates, which UTF-8 cannot encode."""
    return _UNSTORABLE.sub("\N{REPLACEMENT CHARACTER}", text)


def storable_count(count: int) -> int | None:
    """Return a count that a site claims, or ``None`` (unknown) if no column can hold it."""
    return count if abs(count) <= MAX_BIG_INTEGER else None


def storable_report(report: Mapping[str, Any]) -> str:
    """Encode a site's resource report as JSON that a database can parse, without impossible measurements."""
    kept = {key: value for key, value in report.items() if key not in SUMMED_MEASUREMENTS or _is_measurement(value)}
    return json.dumps(_strict_json(kept)) if kept else ""


def in_code_point_order(session: Session, column: SQLColumnExpression[str]) -> SQLColumnExpression[str]:
    """Make a column compare as Python's strings do, whatever the collation of a PostgreSQL database is."""
    is_postgres = session.get_bind().dialect.name == "postgresql"
    return collate(column, "C") if is_postgres else column


def _is_measurement(value: Any) -> bool:
    return value is None or (type(value) in (int, float) and 0 <= value <= MAX_BIG_INTEGER)


def _strict_json(value: Any) -> Any:
    match value:
        case str():
            return storable_text(value)
        case float() if not math.isfinite(value):
            return None
        case dict():
            return {storable_text(key): _strict_json(item) for key, item in value.items()}
        case list() | tuple():
            return [_strict_json(item) for item in value]
        case _:
            return value
