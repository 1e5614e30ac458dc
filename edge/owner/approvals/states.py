"""A study's state today, with every reason for it: the one source for the console, the commands and the report.

A stored study has the findings of its last request. After an edit of the owner's files, its next request would have
others, so ``assess`` finds them without waiting for it. That imports the tasks, which the console leaves to a worker.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import time
from collections.abc import Mapping, Sequence

from edge.home import Home
from edge.owner.approvals import binding, dataset_identity, store, study_waits
from edge.owner.approvals.records import Assessment
from edge.owner.approvals.store import Entry
from edge.owner.approvals.summary import StudySummary, study_summary
from fl.errors import FLError
from fl.policy.loader import Policy


def current(home: Home, policy: Policy) -> list[StudySummary]:
    """Return all studies as their next request will find them, the most recently requested first."""
    return describe(home, policy, store.entries(home))


def describe(home: Home, policy: Policy, entries: Sequence[Entry], *, may_write: bool = True) -> list[StudySummary]:
    """Return these stored studies as their next request will find them."""
    assessments = assess(home, policy, to_assess(home, entries), may_write=may_write)
    return summaries(home, policy, entries, assessments)


def for_report(home: Home) -> dict[str, str]:
    """Describe each study's state by its id. A copy of the log alone, or an invalid policy, gives none."""
    try:
        studies = current(home, Policy.from_file(home.policy))
    except FLError:
        return {}
    return {study.id: " ".join([f"{study.label}.", *study.reasons]) for study in studies}


def to_assess(home: Home, entries: Sequence[Entry]) -> list[Entry]:
    """Return the studies whose stored findings may be out of date."""
    files = binding.files_digest(home)
    now_s = time.time()
    unblocked = (entry for entry in entries if not entry.is_blocked)
    return [entry for entry in unblocked if entry.own_state(now_s) == "approved" or entry.notes.files != files]


def inputs_digest(home: Home) -> str:
    """Return a digest of the files on which ``assess`` depends, besides the studies' own."""
    digest = hashlib.sha256(binding.files_digest(home).encode())
    for path in (home.site_file, home.approvals / dataset_identity.FILE):
        with contextlib.suppress(OSError):
            digest.update(path.read_bytes() + b"\0")
    return digest.hexdigest()


def assess(home: Home, policy: Policy, entries: Sequence[Entry], *, may_write: bool = True) -> dict[str, Assessment]:
    """Return the findings under today's files, by digest. No data is read."""
    if not (entries and policy.approvals.enabled):
        return {}
    from edge.owner.approvals import coverage  # imports Flower and the tasks

    return {entry.scope.digest: coverage.assess(home, policy, entry, may_write=may_write) for entry in entries}


def summaries(
    home: Home, policy: Policy, entries: Sequence[Entry], assessments: Mapping[str, Assessment | None]
) -> list[StudySummary]:
    """Describe stored studies, given the result of ``assess``."""
    now_s = time.time()
    awaited = {entry.scope.digest for entry in study_waits.awaited(home, entries)}
    studies = []
    for entry in entries:
        assessed = entry.assessed(assessments.get(entry.scope.digest))
        study = study_summary(assessed, policy, now_s)
        is_awaited = study.needs_decision and study.digest in awaited
        studies.append(dataclasses.replace(study, is_awaited=is_awaited))
    return studies


def related(blocked: Entry, entries: Sequence[Entry]) -> list[Entry]:
    """Return the studies without an approval that a blocked one holds, or held until the owner lifted that."""
    now_s = time.time()
    undecided = (entry for entry in entries if not entry.is_blocked and entry.own_state(now_s) != "approved")
    return [entry for entry in undecided if entry.relation_to(blocked)]
