"""Reads the audit rows of earlier releases. They form a hash chain, so they are never rewritten."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def started_drifting(facts: Mapping[str, Any]) -> list[str]:
    """Return the inputs that started to drift in the report of a ``model.drift`` row. Before 0.3.0, one row had all."""
    return list(facts.get("started", facts["inputs"]))
