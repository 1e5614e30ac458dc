"""The statements on earlier decisions, and on what an approval would add to the owner's policy."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator, Sequence

from edge.home import Home
from edge.owner.approvals import coverage, history, store, study_code
from edge.owner.approvals.quoting import quote
from edge.owner.approvals.records import SUSPENDED
from edge.owner.approvals.review.model import Listing, Section, Statement, warning
from edge.owner.approvals.review.study import format_time
from edge.owner.approvals.store import Entry
from edge.owner.approvals.summary import study_summary
from fl.policy.loader import Policy

MAX_APPROVALS = 5


@dataclasses.dataclass(frozen=True, slots=True)
class Earlier:
    """A decided study, and what it has in common with the one under review."""

    entry: Entry
    shared: str
    """What is the same in both; empty if only their code is similar."""
    resemblance: float = 0.0
    """For a blocked study whose code is similar: the share of the code that recurs."""


def related(home: Home, entry: Entry) -> list[Earlier]:
    """Return the decided studies that are related or share the code, and the blocked ones whose code is similar.

    The most similar code is first, and otherwise the latest decision.
    """
    others = {other.scope.digest: other for other in (*store.remembered(home), *store.entries(home))}
    others.pop(entry.scope.digest, None)
    shares = study_code.resembling(home, entry, (other for other in others.values() if other.is_blocked))
    decided = [other for other in others.values() if other.decision]
    decided.sort(key=lambda other: other.decision.at_s if other.decision else 0, reverse=True)
    earlier = [Earlier(other, _shared(entry, other), shares.get(other.scope.digest, 0.0)) for other in decided]
    earlier.sort(key=lambda other: other.resemblance, reverse=True)
    return [other for other in earlier if other.shared or other.resemblance]


def decisions(entry: Entry, earlier: Sequence[Earlier], policy: Policy) -> Section:
    """Return every rejection and revocation among ``related`` studies, and then the latest approvals."""
    approved = [other for other in earlier if not other.entry.is_blocked]
    statements = [warning(_describe(entry, other, policy)) for other in earlier if other.entry.is_blocked]
    statements += [Statement(_describe(entry, other, policy)) for other in approved[:MAX_APPROVALS]]
    if len(approved) > MAX_APPROVALS:
        statements.append(Statement(f"{len(approved) - MAX_APPROVALS:,} more were approved earlier."))
    return Section("earlier", "Earlier decisions on related studies", statements)


def own_decisions(home: Home, entry: Entry) -> list[Section]:
    """Return the section with every decision on the study itself, if there is one."""
    statements = [Statement(step.text) for step in history.of_study(home, entry.id)]
    return [Section("history", "History of this study", statements)] if statements else []


def name_of_base(base: Entry, policy: Policy) -> str:
    """Name the study that a diff starts from, with its decision and its purpose."""
    if base.decision is None:
        return f"study {base.id} (its code is listed in the policy; {_purpose(base)})"
    return f"the {base.decision.verdict} study {base.id} ({_decision(base, policy)}; {_purpose(base)})"


def _shared(entry: Entry, other: Entry) -> str:
    has_same_code = entry.scope.app and entry.scope.app == other.scope.app
    return entry.relation_to(other) or ("code" if has_same_code else "")


def _describe(entry: Entry, earlier: Earlier, policy: Policy) -> str:
    other = earlier.entry
    assert other.decision
    likeness = [f"the same {earlier.shared}"] if earlier.shared else []
    if earlier.resemblance and other.scope.app != entry.scope.app:
        likeness.append("similar code")
    sentences = [f"Study {other.id} has {' and '.join(likeness)}, and was {_decision(other, policy)}."]
    if other.decision.reason:
        sentences.append(f"Reason: {quote(other.decision.reason)}.")
    if other.scope.purpose != entry.scope.purpose:
        sentences.append(f"It had {_purpose(other)}.")
    if other.id in entry.held_by and entry.own_state(time.time()) == "allowed":
        sentences.append("This study therefore needs an approval, although the policy allows it.")
    return " ".join(sentences)


def _decision(entry: Entry, policy: Policy) -> str:
    assert entry.decision
    who = f" by {entry.decision.by}" if entry.decision.by else ""
    when = format_time(study_summary(entry, policy, time.time()).decided)
    return f"{entry.decision.verdict}{who} on {when}"


def _purpose(entry: Entry) -> str:
    return f"the purpose {quote(entry.scope.purpose)}" if entry.scope.purpose else "no stated purpose"


def unconfirmed(entry: Entry, need: coverage.Need) -> Iterator[Statement]:
    """Yield a warning if a study's approval is void as a whole. The study's reasons list each restriction."""
    if not entry.unconfirmed:
        return
    covered = coverage.of_approval(entry)
    if covered.dataset_id == SUSPENDED:
        yield warning(f"This study's approval must be given again, because {coverage.NEEDS_CONFIRMING}.")
    elif not coverage.is_same_dataset(entry, need, covered):
        yield warning(f"This study's approval no longer applies, because {coverage.OTHER_DATASET}.")


def waivers(entry: Entry, need: coverage.Need) -> Section:
    """Return every gap, because an approval waives exactly these."""
    gaps = list(need.items.values())
    if entry.hold:
        gaps.append(entry.hold.gap)
    text = "Only the following." if gaps else "Nothing: the policy and the dataset's offer cover this study."
    statement = Statement(f"{text} After a later restriction or a replaced dataset, the study needs a new approval.")
    listings = [Listing("Restrictions", gaps)] if gaps else []
    return Section("waivers", "What an approval overrides", [statement], listings)
