"""Says in plain words why a study needs a decision. Every cause is listed, because removing one leaves the others.

The review lists the same restrictions exactly, under "What an approval overrides".
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from edge.owner.approvals.quoting import quote
from edge.owner.approvals.store import Entry
from fl.policy.loader import Policy

MAX_LISTED = 5
UNMASKED = "Its results are not masked, so the centre reads this site's own."

_BY_KIND = {
    "code": "It runs code that the policy does not list.",
    "base": "It brings its own base model.",
    "network": "Its code asks for the network.",
    "loopback": "Its code would get the network, because this site cannot separate it.",
    "unconfined": "This site cannot confine its code.",
    "unmasked": UNMASKED,
    "project": "The dataset is not offered to its project.",
    "column": "It uses columns that the dataset does not offer: {}.",
    "analysis": "It runs kinds of analysis that the policy does not list: {}.",
    "by_site": "The centre would read this site's own estimates.",
    "intervals": "It asks for the sums behind confidence intervals.",
    "holdout": "It chooses its test set in a way that the dataset does not declare.",
    "task": "It selects or recodes records in ways that the dataset does not declare.",
    "text": "The policy does not cover it: {}.",
}
"""By the start of a key of ``policy_gaps.items``. The field receives the rest of those keys."""


def of_study(entry: Entry, policy: Policy, now_s: float) -> list[str]:
    """Return a sentence for each cause; none for a study that may run, or that its owner has blocked."""
    state = entry.state(now_s)
    if state not in ("pending", "expired", "refused"):
        return []
    is_approved = entry.own_state(now_s) == "approved"
    reasons = _beyond_approval(entry) if is_approved else _without_approval(entry, policy)
    if entry.hold:
        reasons.append(f"It is on hold, because {entry.hold.gap}.")
    return reasons


def _beyond_approval(entry: Entry) -> list[str]:
    if entry.unconfirmed:
        return [f"Its approval must be given again: {_quoted(entry.unconfirmed)}."]
    was_exceeded = entry.decision and entry.notes.exceeded_s == entry.decision.at_s
    return ["Its approval does not cover a later change of the policy or the dataset."] if was_exceeded else []


def _without_approval(entry: Entry, policy: Policy) -> list[str]:
    reasons = ["Its approval has expired."] if entry.decision else []
    if entry.standing != "allowed":
        reasons += _gaps(entry)
    if policy.approvals.enabled and policy.approvals.every_study:
        reasons.append("The policy requires an approval of every study.")
    return reasons + [f"It is on hold, because the related study {other} was blocked." for other in entry.held_by]


def _gaps(entry: Entry) -> list[str]:
    """A site without approvals stores only the texts of the gaps."""
    keys = entry.notes.gaps or [f"text:{gap}" for gap in entry.gaps]
    subjects = defaultdict(list)
    for key in keys:
        kind, _, subject = key.partition(":")
        subjects[kind.partition(".")[0]].append(subject)
    sentences = _BY_KIND | ({"holdout": "It tests a model on all records."} if entry.scope.only_tests else {})
    return [sentence.format(_quoted(subjects[kind])) for kind, sentence in sentences.items() if kind in subjects]


def _quoted(texts: Sequence[str]) -> str:
    listed = ", ".join(map(quote, texts[:MAX_LISTED]))
    return f"{listed} and {len(texts) - MAX_LISTED:,} more" if len(texts) > MAX_LISTED else listed
