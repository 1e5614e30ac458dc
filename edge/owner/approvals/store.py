"""The studies that reached a site and the owner's decisions, as files under ``approvals/``.

::

    studies/FAMILY/DIGEST.json    a study; written by the runner, with the last request as its modification time
    studies/FAMILY/DIGEST.shown   the coverage that fl site study show last displayed
    superseded/DIGEST             reserves the id of a study that was deleted for its twin with a purpose
    code/DIGEST.fab               the bundle of custom code; written by the runner
    decisions/DIGEST.json         the owner's latest decision; written by fl site study and the console
    decisions/DIGEST.approved     marks a study that was approved before it was rejected
    decisions/DIGEST.suspended    marks an approval that covers nothing until it is repeated
    coverage/DIGEST-TIME.json     what the approval of that time covers
    tested/DIGEST.json            the model for which an external validation's approval was used (``only_testing``)
    remembered/DIGEST.json        a copy of a rejected or revoked study, while related studies wait for the owner
    datasets.json                 the identities of the datasets (``dataset_identity``)
    settled.json                  when the owner settled each removed dataset (``removed_datasets``)
    ended-runs.json               the runs that no longer wait (``study_waits``)
    deciders/DIGEST.json          who decided

Every file is written atomically, so only decisions take a lock. Undecided studies are limited in number and
size. When a limit is reached, new studies are turned away. A recent study's id never passes to another, so that the
centre cannot swap a study between the owner's review and approval.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

from edge.home import Home
from edge.owner.approvals import held_studies, relation
from edge.owner.approvals.records import LOST, SUSPENDED, Assessment, Coverage, Notes, Standing
from edge.owner.approvals.scope import ID_LENGTH, Scope
from fl.config.records import as_record
from fl.errors import ConfigError, RefusedError, StorageError
from fl.policy.signatures import PINNED
from fl.protocol.study import Study
from fl.secagg.errors import SignatureError
from fl.secagg.identity import Identity, verify
from fl.secagg.storage import read_public_key
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing

MAX_UNDECIDED = 100
"""The limit on studies that need a decision, and separately on those that the policy allows."""
MAX_UNDECIDED_BYTES, MAX_SCOPE_BYTES = 256 << 20, 1 << 20
_MAX_SUPERSEDED = 1000
"""Beyond this number of reserved ids, a superseded study stays pending."""
STALE_S = 7 * 86_400.0
"""Time without a request after which an undecided study may be deleted to make room."""
TOUCH_INTERVAL_S = 30.0

Verdict = Literal["approved", "rejected", "revoked"]

_LABEL = "fedfleet study approval v1"
_COVERAGE_LABEL = "fedfleet approval coverage v1"
_DAMAGED = (OSError, ValueError, TypeError, LookupError, AttributeError)


class StoreFullError(RefusedError):
    """A site has too many undecided studies to accept another."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The owner's decision on a study."""

    verdict: Verdict
    at_s: float
    until_s: float = 0.0
    """The Unix time at which an approval expires. An integer marks that the owner's key also signs the coverage.

    The signature includes the type, so that nobody can remove that mark, and then edit or delete the coverage."""
    reason: str = ""
    signature: str = ""
    """An approval's signature by the policy key, in hexadecimal."""
    by: str = ""
    """Who decided, if that is recorded."""
    coverage: Coverage | None = None
    """What an approval covers. Without it, an approval admits no request; see ``edge.upgrade``."""
    coverage_signature: str = ""

    def signed(self, scope: Scope, key: Identity) -> Decision:
        """Return this approval with signatures of the study, the expiry and the coverage."""
        signed = dataclasses.replace(self, signature=key.sign(_LABEL, scope.digest, repr(self.until_s)).hex())
        if self.coverage is None:
            return signed
        signature = key.sign(_COVERAGE_LABEL, scope.digest, repr((self.at_s, self.until_s)), self.coverage.digest)
        return dataclasses.replace(signed, coverage_signature=signature.hex())


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A stored study."""

    scope: Scope
    study: Study
    """The centre's claims for the latest run."""
    name: str
    """The task's or app's name, by which earlier versions of its code are found."""
    standing: Standing
    gaps: tuple[str, ...]
    """Why the policy does not cover the study."""
    first_s: float
    last_s: float
    decision: Decision | None = None
    notes: Notes = dataclasses.field(default_factory=Notes)
    held_by: tuple[str, ...] = ()
    """The ids of the related studies whose rejection or revocation makes this one need an approval."""
    unconfirmed: tuple[str, ...] = ()
    """What the approval does not cover today; only ``assessed`` sets it."""
    hold: held_studies.Hold | held_studies.CohortHold | None = None
    """A small change of data or sites that awaits the owner. Only ``entries`` sets it, so the gate ignores it."""

    @property
    def id(self) -> str:
        """The name of the study in commands and messages."""
        return self.scope.digest[:ID_LENGTH]

    @property
    def is_blocked(self) -> bool:
        """Whether the owner has rejected or revoked the study."""
        return self.decision is not None and self.decision.verdict != "approved"

    def relation_to(self, other: Entry) -> str:
        """Return what two related studies have in common; empty if they are unrelated."""
        has_same_path = bool(self.notes.path) and self.notes.path == other.notes.path
        has_same_data = has_same_path or self.scope.dataset == other.scope.dataset
        if has_same_data and relation.has_same_purpose(self.scope, other.scope):
            return "project, dataset and purpose"
        return "code and settings" if relation.has_same_task(self.scope, other.scope) else ""

    def assessed(self, assessment: Assessment | None) -> Entry:
        """Return the study with today's findings in place of those of its last request."""
        if assessment is None:
            return self
        notes = dataclasses.replace(self.notes, gaps=assessment.gap_keys)
        entry = dataclasses.replace(self, standing=assessment.standing, gaps=assessment.gaps, notes=notes)
        if self.decision is None or assessment.unconfirmed is None:
            return entry
        notes = dataclasses.replace(notes, exceeded_s=self.decision.at_s if assessment.unconfirmed else None)
        return dataclasses.replace(entry, notes=notes, unconfirmed=assessment.unconfirmed)

    def state(self, now_s: float) -> str:
        """Return ``own_state``, unless the study exceeds its approval, or a related study or its data holds it."""
        if self.hold and not self.is_blocked:
            return "pending"
        state = self.own_state(now_s)
        if state == "approved" and self.decision and self.notes.exceeded_s == self.decision.at_s:
            return "pending"
        if state == "allowed" and self.held_by:
            return "expired" if self.decision else "pending"
        return state

    def is_requested_in_vain(self, now_s: float) -> bool:
        """Whether the study needs a decision, and was requested since it has needed it."""
        state = self.state(now_s)
        if state == "expired" and self.decision:
            return self.last_s >= self.decision.until_s
        return state == "pending" and (self.standing == "pending" or bool(self.notes.waiting_runs or self.hold))

    def own_state(self, now_s: float) -> str:
        """Return the owner's verdict or ``expired``; the ``Standing`` if no decision applies."""
        if self.decision is None:
            return self.standing
        if self.decision.verdict == "approved" and now_s >= self.decision.until_s:
            return "expired" if self.standing == "pending" else self.standing
        return self.decision.verdict


def entries(home: Home) -> list[Entry]:
    """Return all studies, the most recently requested first. A damaged study is skipped until it is requested again."""
    holds = remembered(home)
    found = [with_related(entry, holds) for entry in _read_all(home, home.approvals.glob("studies/*/*.json"))]
    found = [dataclasses.replace(entry, hold=held_studies.read(home, entry.scope.digest)) for entry in found]
    return sorted(found, key=lambda entry: -entry.last_s)


def matching(home: Home, scope: Scope) -> list[Entry]:
    """Return the studies whose scope includes this one."""
    directory = _study_path(home, scope).parent
    try:
        paths = [directory / name for name in sorted(os.listdir(directory)) if name.endswith(".json")]
    except (FileNotFoundError, NotADirectoryError):
        paths = []
    return [entry for entry in _read_all(home, paths) if entry.scope.includes(scope)]


def pending(home: Home) -> tuple[Entry, ...]:
    """Return the studies that need a decision, and that were requested since they have needed it."""
    now_s = time.time()
    return tuple(entry for entry in entries(home) if entry.is_requested_in_vain(now_s))


def find(home: Home, study_id: str) -> Entry:
    """Return the study with this id or digest.

    Raises:
        ConfigError: If there is none, or several.
    """
    found = [entry for entry in entries(home) if study_id in (entry.id, entry.scope.digest)]
    if not found:
        raise ConfigError(f"no study {study_id[:80]!a} in {home.approvals}", hint="fl site study list shows the ids")
    # An id is short enough that a centre can construct two studies that share it.
    digests = {entry.scope.digest for entry in found}
    digests.update(digest for digest in _superseded(home) if digest[:ID_LENGTH] == study_id)
    if len(digests) > 1:
        raise ConfigError(f"several studies have the id {study_id}", hint="use the digest: fl site study list --json")
    return found[0]


def add(home: Home, entry: Entry, bundle: bytes) -> None:
    """Store a new study, with its bundle if it has custom code.

    Raises:
        StoreFullError: If there are too many undecided studies.
        StorageError: If the disk is full.
    """
    code = bundle_path(home, entry.scope.app)
    size_bytes = len(entry.scope.text) + (len(bundle) if entry.scope.app and not code.exists() else 0)
    if not entry.decision and not _has_room(home, entry, size_bytes):
        _delete_stale(home, entry.last_s)
        if not _has_room(home, entry, size_bytes):
            raise StoreFullError("this site has too many undecided studies; its owner must decide on some first")
    keep_code(home, entry.scope, bundle)
    update(home, entry)


def keep_code(home: Home, scope: Scope, bundle: bytes) -> None:
    """Store a study's bundle if it is missing.

    Raises:
        StorageError: If the disk is full.
    """
    if scope.app and bundle and not (path := bundle_path(home, scope.app)).exists():
        _write(path, bundle)


def update(home: Home, entry: Entry) -> None:
    """Write a study's file.

    Raises:
        StorageError: If the disk is full.
    """
    _write(_study_path(home, entry.scope), _encode(entry))
    touch(home, entry.scope, entry.last_s)


def touch(home: Home, scope: Scope, now_s: float) -> None:
    """Record the time of a request."""
    with contextlib.suppress(OSError):
        os.utime(_study_path(home, scope), (now_s, now_s))


def write_decision(home: Home, scope: Scope, decision: Decision) -> None:
    """Replace the decision on a study.

    Raises:
        StorageError: If the disk is full; the previous decision then stays in force.
    """
    if decision.verdict == "rejected" and was_approved(home, scope):
        _write(_decision_path(home, scope).with_suffix(".approved"), b"")
    write_coverage(home, scope, decision)
    fields = {key: getattr(decision, key) for key in ("verdict", "at_s", "until_s", "reason", "signature")}
    _write(_decision_path(home, scope), json.dumps(fields, indent=1).encode())
    _delete_outdated(home, scope, decision)
    decider = {"by": decision.by, "at_s": decision.at_s}
    with contextlib.suppress(StorageError):  # the decision is in force, and the egress log has the name
        _write(_decider_path(home, scope), json.dumps(decider).encode())


def read_decision(home: Home, scope: Scope) -> Decision | None:
    """Return the decision on a study. A damaged file counts as a rejection, because it may have been one.

    If a policy key is pinned, an approval without its signature counts as no decision.
    """
    decision = _read_verdict(home, scope)
    if decision is None or decision.verdict != "approved":
        return decision
    coverage = _read_coverage(home, scope, decision)
    if coverage is None and isinstance(decision.until_s, int):
        if _read_verdict(home, scope) != decision:  # the owner has just replaced both files
            return read_decision(home, scope)
        coverage = LOST
    if _decision_path(home, scope).with_suffix(".suspended").exists():
        coverage = dataclasses.replace(coverage or LOST, dataset_id=SUSPENDED)
    return dataclasses.replace(decision, coverage=coverage)


def suspend_approvals(home: Home) -> None:
    """Make every approval wait for the owner, as after a restore; raises ``StorageError``."""
    for path in home.approvals.glob("decisions/*.json"):
        _write(path.with_suffix(".suspended"), b"")
    for entry in entries(home):
        if entry.decision and entry.decision.verdict == "approved":
            update(
                home, dataclasses.replace(entry, notes=dataclasses.replace(entry.notes, exceeded_s=entry.decision.at_s))
            )


def _read_verdict(home: Home, scope: Scope) -> Decision | None:
    try:
        decision = Decision(**json.loads(_decision_path(home, scope).read_bytes()))
        if decision.verdict not in ("approved", "rejected", "revoked") or not decision.at_s + decision.until_s >= 0:
            raise ValueError("not a decision")
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError, TypeError):
        return Decision(
            verdict="rejected", at_s=0.0, reason="the decision's file is unreadable; the owner must repeat it"
        )
    try:
        if decision.verdict == "approved" and (key := pinned_key(home)):
            verify(key, bytes.fromhex(decision.signature), "the owner", _LABEL, scope.digest, repr(decision.until_s))
    except (SignatureError, ConfigError, ValueError, TypeError):
        return None
    return dataclasses.replace(decision, coverage=None, by=_read_decider(home, scope, decision))


def pinned_key(home: Home) -> bytes | None:
    """Return the public key that must sign the policy and approvals, if there is one.

    Raises:
        ConfigError: If its file is invalid.
    """
    path = home.path / PINNED
    return read_public_key(str(path)) if path.exists() else None


def bundle_path(home: Home, digest: str) -> Path:
    """Return the path of a stored bundle."""
    return home.approvals / "code" / f"{digest}.fab"


def _read_coverage(home: Home, scope: Scope, decision: Decision) -> Coverage | None:
    with contextlib.suppress(*_DAMAGED, SignatureError, ConfigError):
        fields = json.loads(coverage_path(home, scope, decision).read_bytes())
        coverage = Coverage.from_json(fields)
        if isinstance(decision.until_s, int) and (key := pinned_key(home)):
            signature = bytes.fromhex(fields["signature"])
            times = repr((decision.at_s, decision.until_s))
            verify(key, signature, "the owner", _COVERAGE_LABEL, scope.digest, times, coverage.digest)
        return coverage
    return None


def write_coverage(home: Home, scope: Scope, decision: Decision) -> None:
    """Store what an approval covers; raises ``StorageError``."""
    if decision.coverage:
        fields = decision.coverage.to_json() | {"signature": decision.coverage_signature}
        _write(coverage_path(home, scope, decision), json.dumps(fields, indent=1).encode())


def read_shown(home: Home, scope: Scope) -> Coverage | None:
    with contextlib.suppress(*_DAMAGED):
        return Coverage.from_json(json.loads(_shown_path(home, scope).read_bytes()))
    return None


def write_shown(home: Home, scope: Scope, coverage: Coverage) -> None:
    with contextlib.suppress(StorageError):  # whoever cannot write here cannot approve either
        _write(_shown_path(home, scope), json.dumps(coverage.to_json()).encode())


def claim_approval(home: Home, scope: Scope, decision: Decision, model: str) -> str:
    """Record that an approval is used for a model, unless it has one; return that model, or none if it is damaged.

    Raises:
        StorageError: If writing fails.
    """
    path = home.approvals / "tested" / f"{scope.digest}.json"
    if path.exists():
        try:
            claimed = json.loads(path.read_bytes())
            if claimed["approved_s"] == decision.at_s:
                return str(claimed["model"])
        except _DAMAGED:
            if path.stat().st_mtime >= decision.at_s:
                return ""
    _write(path, json.dumps({"approved_s": decision.at_s, "model": model}).encode())
    return model


def _delete_outdated(home: Home, scope: Scope, decision: Decision) -> None:
    paths = {_shown_path(home, scope), *home.approvals.glob(f"coverage/{scope.digest}-*.json")}
    paths.add(_decision_path(home, scope).with_suffix(".suspended"))
    if decision.verdict == "approved":
        paths.add(_remembered_path(home, scope))
    for path in paths - {coverage_path(home, scope, decision)}:
        with contextlib.suppress(OSError):
            path.unlink()


def remembered(home: Home) -> list[Entry]:
    """Return the studies that hold related ones. The copy and the study's own file each survive the other's damage."""
    holds: list[Entry] = []
    for path in sorted(home.approvals.glob("remembered/*.json")):
        holds += list(_read_all(home, [path])) or _read_all(home, home.approvals.glob(f"studies/*/{path.name}"))
    return [entry for entry in holds if entry.is_blocked]


def with_related(entry: Entry, holds: Sequence[Entry]) -> Entry:
    if entry.is_blocked:
        return entry
    return dataclasses.replace(entry, held_by=tuple(other.id for other in holds if entry.relation_to(other)))


def remember(home: Home, entry: Entry) -> None:
    _write(_remembered_path(home, entry.scope), _encode(entry))


def is_remembered(home: Home, entry: Entry) -> bool:
    return entry.is_blocked and _remembered_path(home, entry.scope).exists()


def forget(home: Home, scope: Scope) -> None:
    path = _remembered_path(home, scope)
    with writing(path):
        path.unlink()
        os.utime(home.approvals / "decisions")  # the link watches this directory


def _encode(entry: Entry) -> bytes:
    fields = {
        "scope": json.loads(entry.scope.text),
        "study": dataclasses.asdict(entry.study) | {"site_notes": dataclasses.asdict(entry.notes)},
        **{key: getattr(entry, key) for key in ("name", "standing", "gaps", "first_s")},
    }
    return json.dumps(fields).encode()


def was_approved(home: Home, scope: Scope) -> bool:
    """Whether a study was ever approved, even with an earlier key."""
    path, decision = _decision_path(home, scope), read_decision(home, scope)
    return (path.with_suffix(".approved") if decision and decision.verdict == "rejected" else path).exists()


def _study_path(home: Home, scope: Scope) -> Path:
    return home.approvals / "studies" / scope.family / f"{scope.digest}.json"


def _decision_path(home: Home, scope: Scope) -> Path:
    return home.approvals / "decisions" / f"{scope.digest}.json"


def coverage_path(home: Home, scope: Scope, decision: Decision) -> Path:
    """Return a coverage's file. It has the decision's time, so that an approval keeps it until it is replaced."""
    return home.approvals / "coverage" / f"{scope.digest}-{decision.at_s!r}.json"


def _shown_path(home: Home, scope: Scope) -> Path:
    return _study_path(home, scope).with_suffix(".shown")


def _remembered_path(home: Home, scope: Scope) -> Path:
    return home.approvals / "remembered" / f"{scope.digest}.json"


def _decider_path(home: Home, scope: Scope) -> Path:
    return home.approvals / "deciders" / f"{scope.digest}.json"


def _read_decider(home: Home, scope: Scope, decision: Decision) -> str:
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError):
        decider = json.loads(_decider_path(home, scope).read_bytes())
        if decider["at_s"] == decision.at_s:  # the file is written after the decision, so it can be stale
            return str(decider["by"])
    return ""


def _write(path: Path, content: bytes) -> None:
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(path, content)


def _read_all(home: Home, paths: Iterable[Path]) -> Iterable[Entry]:
    for path in paths:
        try:
            status = path.stat()
            entry = _read(path, status.st_ino, status.st_ctime_ns)
        except _DAMAGED:
            continue
        yield dataclasses.replace(entry, last_s=status.st_mtime, decision=read_decision(home, entry.scope))


@functools.lru_cache(maxsize=4 * MAX_UNDECIDED)
def _read(path: Path, _inode: int, _changed_ns: int) -> Entry:
    """Parse a study's file; the other arguments invalidate the cache."""
    fields = json.loads(path.read_bytes())
    columns = fields["scope"]["columns"]
    scope = Scope(**fields["scope"] | {"columns": None if columns is None else tuple(columns)})
    if scope.digest != path.stem:
        raise ValueError("the scope was edited")
    study = Study.from_json(json.dumps(fields["study"]))
    fields["notes"] = as_record(Notes, fields["study"].get("site_notes", {}))
    return Entry(**fields | {"scope": scope, "study": study, "gaps": tuple(fields["gaps"]), "last_s": 0.0})


def _superseded(home: Home) -> list[str]:
    return [path.name for path in home.approvals.glob("superseded/*")]


def delete_superseded(home: Home, entry: Entry) -> None:
    """Delete the same submitter's undecided study that only lacks this one's purpose, as after a data check.

    No decision carries over. If a run still waits for the deleted study, its next request restores it.
    """
    if not entry.scope.purpose:
        return
    unstated = dataclasses.replace(entry.scope, purpose="")
    directory = _study_path(home, unstated).parent
    for other in list(_read_all(home, directory.glob("*.json"))):
        is_undecided = other.standing == "pending" and not _decision_path(home, other.scope).exists()
        if is_undecided and other.study.submitter == entry.study.submitter and unstated.includes(other.scope):
            if len(_superseded(home)) >= _MAX_SUPERSEDED:
                return
            with contextlib.suppress(OSError, StorageError):
                _write(home.approvals / "superseded" / other.scope.digest, b"")
                _study_path(home, other.scope).unlink()
                _shown_path(home, other.scope).unlink(missing_ok=True)
                directory.rmdir()


def _has_room(home: Home, new: Entry, size_bytes: int) -> bool:
    def is_allowed(entry: Entry) -> bool:
        return entry.standing == "allowed" and not (entry.held_by and entry.notes.waiting_runs)

    undecided = [entry for entry in entries(home) if not entry.decision and is_allowed(entry) == is_allowed(new)]
    size_bytes += sum(len(entry.scope.text) for entry in undecided)
    for digest in {entry.scope.app for entry in undecided} - {""}:
        with contextlib.suppress(OSError):
            size_bytes += bundle_path(home, digest).stat().st_size
    return len(undecided) < MAX_UNDECIDED and size_bytes <= MAX_UNDECIDED_BYTES


def _delete_stale(home: Home, now_s: float) -> None:
    used_code = set[str]()
    for entry in entries(home):
        if entry.decision or now_s - entry.last_s < STALE_S:
            used_code.add(entry.scope.app)
            continue
        with contextlib.suppress(OSError):
            _study_path(home, entry.scope).unlink()
            _shown_path(home, entry.scope).unlink(missing_ok=True)
            _study_path(home, entry.scope).parent.rmdir()
    for path in home.approvals.glob("code/*.fab"):
        if path.stem not in used_code:
            with contextlib.suppress(OSError):
                path.unlink()
