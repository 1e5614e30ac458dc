"""Finds the approvals behind a report's replies, which may have been given before the report's period."""

from __future__ import annotations

from edge.owner.egress.state import Entry
from edge.owner.egress.summary import MAX_EVENTS

_KEYS = ("seq", "time", "study", "project", "user", "accepted_risk", "risks")


class Approvals:
    """Reads the whole log in order. Its size depends only on the number of the owner's decisions."""

    def __init__(self) -> None:
        self._latest: dict[str, Entry] = {}
        self._relevant: dict[object, Entry] = {}

    def add(self, entry: Entry, *, is_reported: bool) -> None:
        study_id = entry.get("study", "")
        if entry["event"] == "decision" and entry.get("outcome") == "approved":
            self._latest[study_id] = {key: entry.get(key, "") for key in _KEYS}
        elif entry.get("approval") != "owner":
            return
        if is_reported and (approval := self._latest.get(study_id)):
            self._relevant[approval["seq"]] = approval

    def of_study(self, study_id: str) -> list[Entry]:
        return [approval for approval in self._relevant.values() if approval["study"] == study_id][-MAX_EVENTS:]

    def with_risk(self) -> list[Entry]:
        return [approval for approval in self._relevant.values() if approval["accepted_risk"]]
