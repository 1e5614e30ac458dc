"""Selects the entries of a report on one study."""

from __future__ import annotations

from edge.owner.egress.export import Selection
from edge.owner.egress.state import Entry


def is_selected(entry: Entry, period: Selection, study_id: str) -> bool:
    """Return whether a report covers an entry. That of one study keeps the events that concern the whole site."""
    if study_id and entry["event"] in ("reply", "decision", "withheld") and entry.get("study") != study_id:
        return False
    return period.matches(entry)
