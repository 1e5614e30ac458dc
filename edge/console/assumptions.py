"""The state that each form assumes, for its page and for its route. See ``fl.web.forms``."""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING

from edge.home import Home
from edge.owner.approvals import removed_datasets, store
from edge.owner.egress import site_pause
from fl.web.forms import State

if TYPE_CHECKING:
    from edge.owner.approvals.review import Review


def of_decision(home: Home, entry: store.Entry) -> State:
    """The latest run is left out, or the centre could keep a revocation from applying."""
    return {
        "Study": entry.scope.digest,
        "Decision": _describe(entry.decision) if entry.decision else None,
        "Hold on related studies": "in force" if store.is_remembered(home, entry) else None,
    }


def of_review(review: Review) -> State:
    """What an approval assumes besides ``of_decision``. The checksum also covers which groups are small."""
    return {
        "Submitter": review.summary.submitter,
        "Risks": " ".join(risk.sentence for risk in review.people.risks),
        "Checksum of the restrictions, risks and related decisions": review.fingerprint[:24],
    }


def of_removed_dataset(home: Home, name: str) -> State:
    """What settling a dataset assumes."""
    return {"Settled on": _time(removed_datasets.settled(home).get(name))}


def of_pause(home: Home) -> State:
    """What pausing and resuming assume. The time keeps an old page from ending a later pause."""
    return {"Paused since": _time(site_pause.since_s(home))}


def _describe(decision: store.Decision) -> str:
    parts = [decision.verdict.capitalize()]
    if decision.by:
        parts.append(f"by {decision.by}")
    if decision.at_s:
        parts.append(f"on {_time(decision.at_s)}")
    if decision.until_s:
        parts.append(f"until {_time(decision.until_s)}")
    text = " ".join(parts)
    return f"{text}: {decision.reason}" if decision.reason else text


def _time(at_s: float | None) -> str | None:
    if at_s is None:
        return None
    return datetime.datetime.fromtimestamp(at_s, datetime.UTC).strftime("%Y-%m-%d %H:%M:%S")
