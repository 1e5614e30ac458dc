"""The statements on earlier decisions, and on what an approval would add to the owner's policy."""

from __future__ import annotations

import time
from collections.abc import Iterator

from edge.approvals import _coverage, store
from edge.approvals._quoting import quote
from edge.approvals._records import SUSPENDED
from edge.approvals._review.model import Listing, Section, Statement, quote_all, warning
from edge.approvals._review.study import format_time
from edge.approvals._summary import study_summary
from edge.approvals.store import Entry
from edge.home import Home
from fl.policy.loader import Policy

MAX_APPROVALS = 5


def related(home: Home, entry: Entry) -> list[Entry]:
    """Return the decided studies that are related or share the custom code, the latest decision first."""
    others = {other.scope.digest: other for other in (*store._remembered(home), *store.entries(home))}
    others.pop(entry.scope.digest, None)
    decided = [other for other in others.values() if other.decision and _shared(entry, other)]
    return sorted(decided, key=lambda other: other.decision.at_s if other.decision else 0, reverse=True)


def decisions(entry: Entry, earlier: list[Entry], policy: Policy) -> Section:
    """Return every rejection and revocation among ``related`` studies, and then the latest approvals."""
    approved = [other for other in earlier if not other.is_blocked]
    statements = [warning(_describe(entry, other, policy)) for other in earlier if other.is_blocked]
    statements += [Statement(_describe(entry, other, policy)) for other in approved[:MAX_APPROVALS]]
    if len(approved) > MAX_APPROVALS:
        statements.append(Statement(f"{len(approved) - MAX_APPROVALS:,} more were approved earlier."))
    return Section("earlier", "Earlier decisions on related studies", statements)


def _shared(entry: Entry, other: Entry) -> str:
    has_same_code = entry.scope.app and entry.scope.app == other.scope.app
    return entry.relation_to(other) or ("code" if has_same_code else "")


def _describe(entry: Entry, other: Entry, policy: Policy) -> str:
    decision = other.decision
    assert decision
    who = f" by {decision.by}" if decision.by else ""
    when = format_time(study_summary(other, policy, time.time()).decided)
    sentences = [f"Study {other.id} has the same {_shared(entry, other)}, and was {decision.verdict}{who} on {when}."]
    if decision.reason:
        sentences.append(f"Reason: {quote(decision.reason)}.")
    if other.id in entry.held_by and entry.own_state(time.time()) == "allowed":
        sentences.append("This study therefore waits for you, although the policy allows it.")
    return " ".join(sentences)


def unconfirmed(entry: Entry, need: _coverage.Need) -> Iterator[Statement]:
    """Yield why an approved study is pending again."""
    if not entry.unconfirmed:
        return
    covered = _coverage.of_approval(entry)
    if covered.dataset_id == SUSPENDED:
        yield warning(f"This study's approval must be given again, because {_coverage.NEEDS_CONFIRMING}.")
    elif not _coverage.is_same_dataset(entry, need, covered):
        yield warning(f"This study's approval no longer applies, because {_coverage.OTHER_DATASET}.")
    if gaps := need.beyond(covered):
        yield Statement(f"This study's approval does not cover these restrictions: {quote_all(gaps)}.")


def waivers(entry: Entry, need: _coverage.Need) -> Section:
    """Return every gap, because an approval waives exactly these."""
    gaps = list(need.items.values())
    if entry.hold:
        gaps.append(entry.hold.gap)
    text = "Only the following." if gaps else "Nothing: the policy and the dataset's offer cover this study."
    statement = Statement(f"{text} After a later restriction or a replaced dataset, the study waits for you again.")
    listings = [Listing("Restrictions", gaps)] if gaps else []
    return Section("waivers", "What an approval overrides", [statement], listings)
