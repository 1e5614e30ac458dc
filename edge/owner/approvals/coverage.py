"""Compares what a study needs with what its approval covers: the gaps that the review showed, on the same dataset."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import time
from collections.abc import Mapping, Sequence

from edge.home import Home
from edge.owner import datasets
from edge.owner.approvals import binding, dataset_identity, policy_gaps, store
from edge.owner.approvals.records import LOST, SUSPENDED, Assessment, Coverage, Standing
from edge.owner.approvals.store import Entry
from edge.owner.datasets import removals
from fl.data import row_rule
from fl.errors import FLError
from fl.policy.loader import Policy
from fl.protocol.study import DEFAULT_DATASET

OTHER_DATASET = "the dataset was removed or replaced since the review, or the record of that review is lost"
NEEDS_CONFIRMING = (
    "the site was restored from a backup, or upgraded while approvals were off, so it cannot tell whether you "
    "still stand by the approval"
)

_ROW_RULE = "row_rule"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Need:
    """What a request or a study needs under today's files."""

    gaps: Sequence[str]
    items: Mapping[str, str]
    dataset: str
    """The dataset's name today."""
    coverage: Coverage
    """What an approval would now cover."""
    history: dataset_identity.History
    is_complete: bool = True
    """False if the dataset or the settings are invalid, so that gaps may be missing."""

    def with_row_rule(self, entry: Entry) -> Need:
        """Add R's row rule if a study's scope lacks it. The owner's signature fixes a scope, but not its coverage."""
        columns = () if entry.scope.row_rule else row_rule.nullable_in_task(entry.scope.settings)
        if not columns:
            return self
        text = f"the fit also uses rows without {' or '.join(columns)}, where the formula's terms are defined"
        coverage = dataclasses.replace(self.coverage, gaps=self.coverage.gaps | {_ROW_RULE})
        return dataclasses.replace(self, items={**self.items, _ROW_RULE: text}, coverage=coverage)

    def beyond(self, covered: Coverage) -> list[str]:
        """Describe the items that a coverage lacks."""
        return [text for key, text in self.items.items() if key not in covered.gaps]


def of_gaps(home: Home, gaps: Sequence[str], dataset: str, history: dataset_identity.History) -> Need:
    """Return the need of a request for the dataset that has this name."""
    items = policy_gaps.items(gaps)
    coverage = Coverage(gaps=frozenset(items), removals=removals.read(home))
    if identity := dataset_identity.offered_as(history, dataset):
        coverage = dataclasses.replace(coverage, dataset_id=identity.id, path=identity.path)
    return Need(gaps=gaps, items=items, dataset=dataset, coverage=coverage, history=history)


def of_study(home: Home, policy: Policy, entry: Entry, *, may_write: bool = True) -> Need:
    """Return the need of all requests of a stored study. No data is read, but a change of the datasets is recorded."""
    history = dataset_identity.current(home) if may_write else dataset_identity.peek(home)
    identity = dataset_identity.follow(history, entry.scope.dataset, entry.notes.dataset_id)
    name = identity.name if identity else entry.scope.dataset
    gaps = policy_gaps.plain_texts(entry.notes.gaps)
    is_complete = False
    with contextlib.suppress(FLError, KeyError):  # no request is admitted then, and the review says why
        dataset = datasets.offered(home, home.site())[name or DEFAULT_DATASET]
        gaps += policy_gaps.of_study(home, policy, entry, dataset)
        is_complete = True
    need = of_gaps(home, gaps, name, history).with_row_rule(entry)
    need = dataclasses.replace(need, is_complete=is_complete)
    if entry.hold is None:
        return need
    change = hashlib.sha256(f"{entry.hold.version} {entry.hold.since_s}".encode()).hexdigest()
    return dataclasses.replace(need, coverage=dataclasses.replace(need.coverage, change=change))


def of_approval(entry: Entry) -> Coverage:
    """Return what a study's approval covers.

    Under any policy, a review shows whether results are masked, and the scope binds that. So every approval covers it.
    """
    assert entry.decision
    coverage = entry.decision.coverage or LOST
    return dataclasses.replace(coverage, gaps=coverage.gaps | {policy_gaps.UNMASKED})


def excess(entry: Entry, need: Need, covered: Coverage) -> list[str]:
    """Describe what a study needs beyond a coverage. The texts are for the owner, and contain the centre's words."""
    reasons = need.beyond(covered)
    if covered.dataset_id == SUSPENDED:
        return [NEEDS_CONFIRMING, *reasons]
    return reasons if is_same_dataset(entry, need, covered) else [OTHER_DATASET, *reasons]


def is_same_dataset(entry: Entry, need: Need, covered: Coverage) -> bool:
    """The id would suffice, but the history is not signed. The other evidence comes from the signed datasets file."""
    today = need.coverage
    subjects = tuple(removals.subject(name, covered.path) for name in (entry.scope.dataset, need.dataset))
    was_removed = any(mark.startswith(subjects) for mark in today.removals - covered.removals)
    namesake = dataset_identity.offered_as(need.history, entry.scope.dataset)
    is_sibling = namesake is not None and namesake.name != need.dataset and namesake.path == today.path
    return (today.dataset_id, today.path) == (covered.dataset_id, covered.path) and not (was_removed or is_sibling)


def assess(home: Home, policy: Policy, entry: Entry, *, may_write: bool = True) -> Assessment:
    """Return what a study's next request will find, at a site that has approvals."""
    need = of_study(home, policy, entry, may_write=may_write)
    assessment = Assessment(standing=entry.standing, gaps=entry.gaps, gap_keys=entry.notes.gaps)
    if need.is_complete and entry.notes.files != binding.files_digest(home):
        standing = _standing(policy, entry, need)
        assessment = Assessment(standing=standing, gaps=tuple(map(str, need.gaps)), gap_keys=sorted(need.items))
    has_coverage = entry.decision and entry.decision.coverage  # otherwise the next request follows ``edge.upgrade``
    if not has_coverage or entry.own_state(time.time()) != "approved":
        return assessment
    unconfirmed = excess(entry, need, of_approval(entry))
    return dataclasses.replace(assessment, unconfirmed=tuple(map(str, unconfirmed)))


def _standing(policy: Policy, entry: Entry, need: Need) -> Standing:
    gaps = set(policy_gaps.items(need.gaps))
    if entry.standing == "allowed":  # ``need`` is that of the widest request, which this study may never make
        gaps.difference_update(entry.notes.gaps)
    return "pending" if gaps or policy.approvals.every_study else "allowed"


def unseen(home: Home, entry: Entry, need: Need) -> list[str]:
    """Describe what is new since ``fl site study show``, or without that, since the last request and approval."""
    seen = store.read_shown(home, entry.scope)
    if seen is None:
        gaps = {*entry.notes.gaps, *policy_gaps.items(gap for gap in need.gaps if gap in entry.gaps)}
        if entry.notes.files == binding.files_digest(home):
            gaps |= need.coverage.gaps - {_ROW_RULE}
        if entry.decision and entry.decision.verdict == "approved":
            gaps |= of_approval(entry).gaps
        dataset_id = entry.notes.dataset_id or need.coverage.dataset_id
        seen = dataclasses.replace(need.coverage, gaps=frozenset(gaps), dataset_id=dataset_id)
    if need.coverage.change not in ("", seen.change):
        return ["the data has changed for only a few people"]
    return excess(entry, need, seen)
