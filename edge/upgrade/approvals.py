"""Derives the coverage of each approval that a release up to 0.4.0 stored without one.

Such an approval waives the gaps that can be shown to predate it. Those releases overwrote a study's gaps at every
request, so the evidence is the owner's files: as the egress log had them at the decision, or unchanged since then.

The decision stays as it is, because it may be signed. Its expiry is a float, which tells the store that the owner's
key has not signed the coverage. An approval of 0.5.0 or later that has lost its coverage never gets another one.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.owner import datasets
from edge.owner.approvals import coverage, dataset_identity, logged_files, policy_gaps, store
from edge.owner.approvals.records import Coverage
from edge.owner.approvals.store import Entry
from edge.owner.datasets import Dataset, dataset_edits, removals
from edge.owner.egress.state import Entry as Event
from fl.config import read_toml
from fl.errors import FLError
from fl.flower import signing
from fl.policy.loader import Policy
from fl.policy.upgrade import as_in_0_5
from fl.system.files import state_directory, write_atomic
from fl.system.files.file_errors import writing

CLOCK_MARGIN_S = 1.0
"""A file system's times lag behind the clock, and some have only whole seconds."""


def without_coverage(home: Home) -> list[Entry]:
    """Return the studies whose approval, expired or not, has no coverage yet."""
    decided = [entry for entry in store.entries(home) if not entry.is_blocked]
    return [entry for entry in decided if entry.decision and entry.decision.coverage is None]


def upgrade(home: Home, policy: Policy, say: Callable[[str], None]) -> None:
    """Store the coverage of each approval that has none.

    Raises:
        StorageError: If a file cannot be written.
    """
    entries = without_coverage(home)
    if not entries:
        return
    for entry in entries:
        assert entry.decision
        coverage = _derive(home, policy, _with_app(entry))
        _copy_damaged_coverage(home, entry)
        store.write_coverage(home, entry.scope, dataclasses.replace(entry.decision, coverage=coverage))
    say("upgraded the approvals of an earlier release; fl site study list --unconfirmed lists any that need confirming")


def _with_app(entry: Entry) -> Entry:
    """Add the digest of the built-in tasks' bundle, which ``apps.allow`` may list, and those releases did not note."""
    if entry.scope.app or entry.notes.app:
        return entry
    digest = hashlib.sha256(signing.task_bundle({})).hexdigest()
    return dataclasses.replace(entry, notes=dataclasses.replace(entry.notes, app=digest))


def _copy_damaged_coverage(home: Home, entry: Entry) -> None:
    """This is the only file that the upgrade replaces. The study's next decision deletes it with its copy."""
    assert entry.decision
    path = store.coverage_path(home, entry.scope, entry.decision)
    with writing(path):
        if path.exists():
            write_atomic(path.with_suffix(".before-upgrade.json"), path.read_bytes())


def _derive(home: Home, policy: Policy, entry: Entry) -> Coverage:
    assert entry.decision
    need = coverage.of_study(home, policy, entry)
    history = need.history
    at_s = entry.decision.at_s
    events = logged_files.events(home)
    position = _position(events, entry.id, at_s)
    waived = set[str]()
    if entry.last_s <= at_s:  # no request has overwritten the gaps that the review showed
        waived.update(policy_gaps.items(gap for gap in need.gaps if gap in entry.gaps))
    identity = dataset_identity.follow(history, entry.scope.dataset, None)
    with contextlib.suppress(FLError, LookupError):  # no evidence
        declared = _datasets_then(home, events[:position], at_s)
        dataset = (declared or {})[entry.scope.dataset] if entry.scope.dataset else Dataset(task=home.site().task)
        if dataset.name:
            identity = _successor(home, declared, dataset.name, events[position:], history)
        policy_then = _policy_then(home, events[:position], at_s, dataset)
        waived.update(policy_gaps.items(policy_gaps.of_study(home, policy_then, entry, dataset)))
    waived -= {policy_gaps.NETWORK, policy_gaps.LOOPBACK, policy_gaps.UNCONFINED}  # which no review has shown
    found = Coverage(gaps=frozenset(waived), removals=removals.read(home))
    if identity is None or _may_have_been_removed(home, entry.scope.dataset, identity, history, at_s):
        return found
    return dataclasses.replace(found, dataset_id=identity.id, path=identity.path)


def _position(events: Sequence[Event], study_id: str, at_s: float) -> int:
    """Return the index of the approval's entry, or 0. Release 0.2.0 logged no study id, and all log whole seconds."""
    position = 0
    for index, event in enumerate(events):
        if event.get("outcome") != "approved":
            continue
        if event.get("study") == study_id:
            position = index
        elif not event.get("study") and abs(datetime.datetime.fromisoformat(event["time"]).timestamp() - at_s) < 2:
            position = position or index
    return position


def _latest(events: Sequence[Event], path: Path) -> Event | None:
    for event in reversed(events):
        if event["event"] == "gap":  # a later version may be lost
            break
        if logged_files.is_version_of(event, path):
            return event
    return None


def _is_unchanged(path: Path, since_s: float) -> bool:
    """Uses the inode's change time, because ``mv`` and ``cp -p`` keep an old modification time."""
    with contextlib.suppress(OSError):
        return max(path.stat().st_ctime, path.lstat().st_ctime) + CLOCK_MARGIN_S < since_s
    return False


def _policy_then(home: Home, events: Sequence[Event], at_s: float, dataset: Dataset) -> Policy:
    """Return the policy as that release read it. Without evidence, only the dataset's own restrictions count."""
    tables: Mapping[str, Any] = {}
    if _is_unchanged(home.policy, at_s):
        tables = read_toml(home.policy)
    elif event := _latest(events, home.policy):
        tables = logged_files.tables_in(home, event)
    return Policy.from_tables(as_in_0_5(tables, restricts_columns=dataset.access().restricts_columns))


def _datasets_then(home: Home, events: Sequence[Event], at_s: float) -> Mapping[str, Dataset] | None:
    if _is_unchanged(home.datasets, at_s):
        return datasets.declared(home)
    return logged_files.datasets_in(home, _latest(events, home.datasets))


def _successor(
    home: Home,
    declared: Mapping[str, Dataset] | None,
    name: str,
    later: Sequence[Event],
    history: dataset_identity.History,
) -> dataset_identity.Identity | None:
    """Follow a dataset through the later versions of the file; ``None`` if one of them lacks it."""
    start = dataset_identity.advance([], dataset_identity.paths_of(home, declared))
    today = {identity.name: identity.path for identity in history if identity.is_offered}
    end = dataset_identity.advance(dataset_identity.replay(home, start, later), today)
    followed = end[[identity.name for identity in start].index(name)]
    return dataset_identity.offered_as(history, followed.name) if followed.is_offered else None


def _may_have_been_removed(
    home: Home, name: str, identity: dataset_identity.Identity, history: dataset_identity.History, at_s: float
) -> bool:
    """The log misses a removal that no request followed. ``removed-datasets.toml`` has it, but without a date."""
    same = [other for other in history if name in other.names and (other.path == identity.path or not name)]
    if any((other.removed_s or 0) > at_s for other in same):
        return True
    try:
        removed = state_directory.contract(dataset_edits.read_removed(home), home.path)
    except FLError:
        return True
    is_listed = any((other["name"], other["path"]) == (name, identity.path) for other in removed)
    return is_listed and home.removed_datasets.stat().st_mtime >= at_s
