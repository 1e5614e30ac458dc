"""Every decision on a study. The egress log has them all, while ``store`` keeps only the one in force."""

from __future__ import annotations

import dataclasses

from edge.home import Home
from edge.owner.egress.reader import Reader
from edge.owner.egress.state import Entry
from fl.errors import FLError

LIFTED = "hold lifted"
UNREADABLE = "The earlier decisions cannot be shown, because the egress log cannot be read."


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """One logged decision."""

    outcome: str
    text: str
    """When and by whom it was made, until when, why, and with which risks."""


def of_study(home: Home, study_id: str) -> list[Step]:
    """Return the decisions on a study, oldest first. An unreadable log is one step, so that it hides no study."""
    try:
        decisions = [entry for entry in Reader(home.egress).decisions() if entry.get("study") == study_id]
    except FLError:
        return [Step("", UNREADABLE)]
    return [Step(entry.get("outcome", ""), _describe(entry)) for entry in decisions]


def _describe(entry: Entry) -> str:
    minute = entry["time"][:16].replace("T", " ")
    until = f", until {entry['until'][:10]}" if entry.get("until") else ""
    sentences = [f"{minute} UTC: {entry.get('outcome', '')} by {entry.get('user', '')}{until}."]
    if entry.get("reason"):
        sentences.append(f"Reason: {entry['reason']}")
    if entry.get("risks"):
        sentences += [f"Accepted risk: {risk}" for risk in entry["risks"]]
    elif entry.get("accepted_risk"):
        sentences.append("A risk was accepted, which the log does not name.")
    if "damaged" in entry:
        sentences.append("(This entry of the log was changed.)")
    return " ".join(sentences)
