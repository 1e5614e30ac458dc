"""Prepares a run's configuration for a centre of any release."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def portable(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of a submission without the stored form of a default, which an older centre would refuse."""
    body = dict(fields)
    if isinstance(body.get("config"), Mapping):
        from fl.runfile._defaults import without_unwritten_deadline  # its package imports NumPy

        body["config"] = without_unwritten_deadline(body["config"])
    return body
