"""The studies that reached a site and the owner's decisions, as files under ``approvals/``.

::

    studies/FAMILY/DIGEST.json    a study; written by the runner, with the last request as its modification time
    superseded/DIGEST             reserves the id of a study that was deleted for its twin with a purpose
    code/DIGEST.fab               the bundle of custom code; written by the runner
    decisions/DIGEST.json         the owner's latest decision; written by fl site study and the console
    decisions/DIGEST.approved     marks a study that was approved before it was rejected
    deciders/DIGEST.json          who decided; separate, because 0.3.0 takes a decision with a new key for damaged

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
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

from edge.approvals.scope import ID_LENGTH, Scope
from edge.home import Home
from fl.errors import ConfigError, RefusedError, StorageError
from fl.policy.signatures import PINNED
from fl.protocol.study import Study
from fl.secagg.errors import SignatureError
from fl.secagg.identity import Identity, verify
from fl.secagg.storage import read_public_key
from fl.system._file_errors import writing
from fl.system.files import write_atomic

MAX_UNDECIDED = 100
"""The limit on studies that need a decision, and separately on those that the policy allows."""
MAX_UNDECIDED_BYTES, MAX_SCOPE_BYTES = 256 << 20, 1 << 20
_MAX_SUPERSEDED = 1000
"""Beyond this number of reserved ids, a superseded study stays pending."""
STALE_S = 7 * 86_400.0
"""Time without a request after which an undecided study may be deleted to make room."""
TOUCH_INTERVAL_S = 30.0

Standing = Literal["pending", "allowed", "refused"]
"""The state of a study without a decision. ``allowed``: by the policy. ``refused``: at a site without approvals."""
Verdict = Literal["approved", "rejected", "revoked"]

_LABEL = "fedfleet study approval v1"


class StoreFullError(RefusedError):
    """A site has too many undecided studies to accept another."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The owner's decision on a study."""

    verdict: Verdict
    at_s: float
    until_s: float = 0.0
    """The Unix time at which an approval expires."""
    reason: str = ""
    signature: str = ""
    """An approval's signature by the policy key, in hexadecimal."""
    by: str = ""
    """Who decided; empty for a decision of an earlier release."""

    def signed(self, scope: Scope, key: Identity) -> Decision:
        """Return this approval with a signature of the study and the expiry."""
        return dataclasses.replace(self, signature=key.sign(_LABEL, scope.digest, repr(self.until_s)).hex())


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

    @property
    def id(self) -> str:
        """The name of the study in commands and messages."""
        return self.scope.digest[:ID_LENGTH]

    def state(self, now_s: float) -> str:
        """Return the owner's verdict or ``expired``; the ``Standing`` if no decision applies."""
        if self.decision is None:
            return self.standing
        if self.decision.verdict == "approved" and now_s >= self.decision.until_s:
            return "expired" if self.standing == "pending" else self.standing
        return self.decision.verdict


def entries(home: Home) -> list[Entry]:
    """Return all studies, the most recently requested first. A damaged study is skipped until it is requested again."""
    return sorted(_read_all(home, home.approvals.glob("studies/*/*.json")), key=lambda entry: -entry.last_s)


def matching(home: Home, scope: Scope) -> list[Entry]:
    """Return the studies whose scope includes this one."""
    directory = _study_path(home, scope).parent
    try:
        paths = [directory / name for name in sorted(os.listdir(directory)) if name.endswith(".json")]
    except (FileNotFoundError, NotADirectoryError):
        paths = []
    return [entry for entry in _read_all(home, paths) if entry.scope.includes(scope)]


def pending(home: Home) -> tuple[Entry, ...]:
    """Return the studies that wait for the owner: undecided ones, and those requested after their approval expired."""
    now_s = time.time()
    return tuple(
        entry
        for entry in entries(home)
        if entry.state(now_s) in ("pending", "expired")
        and (not entry.decision or entry.last_s >= entry.decision.until_s)
    )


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
    if scope.app and not (path := bundle_path(home, scope.app)).exists():
        _write(path, bundle)


def update(home: Home, entry: Entry) -> None:
    """Write a study's file.

    Raises:
        StorageError: If the disk is full.
    """
    fields = {
        "scope": json.loads(entry.scope.text),
        "study": dataclasses.asdict(entry.study),
        **{key: getattr(entry, key) for key in ("name", "standing", "gaps", "first_s")},
    }
    _write(_study_path(home, entry.scope), json.dumps(fields).encode())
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
    if decision.verdict == "rejected" and _was_approved(home, scope):
        _write(_decision_path(home, scope).with_suffix(".approved"), b"")
    fields = dataclasses.asdict(decision)
    decider = {"by": fields.pop("by"), "at_s": decision.at_s}
    _write(_decision_path(home, scope), json.dumps(fields, indent=1).encode())
    with contextlib.suppress(StorageError):  # the decision is in force, and the egress log has the name
        _write(_decider_path(home, scope), json.dumps(decider).encode())


def read_decision(home: Home, scope: Scope) -> Decision | None:
    """Return the decision on a study. A damaged file counts as a rejection, because it may have been one.

    If a policy key is pinned, an approval without its signature counts as no decision.
    """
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
    return dataclasses.replace(decision, by=_read_decider(home, scope, decision))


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


def _was_approved(home: Home, scope: Scope) -> bool:
    """Whether a study was ever approved, even with an earlier key."""
    path, decision = _decision_path(home, scope), read_decision(home, scope)
    return (path.with_suffix(".approved") if decision and decision.verdict == "rejected" else path).exists()


def _study_path(home: Home, scope: Scope) -> Path:
    return home.approvals / "studies" / scope.family / f"{scope.digest}.json"


def _decision_path(home: Home, scope: Scope) -> Path:
    return home.approvals / "decisions" / f"{scope.digest}.json"


def _decider_path(home: Home, scope: Scope) -> Path:
    return home.approvals / "deciders" / f"{scope.digest}.json"


def _read_decider(home: Home, scope: Scope, decision: Decision) -> str:
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError):
        decider = json.loads(_decider_path(home, scope).read_bytes())
        if decider["at_s"] == decision.at_s:  # an earlier release replaces only the decision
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
        except (OSError, ValueError, TypeError, LookupError, AttributeError):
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
    return Entry(**fields | {"scope": scope, "study": study, "gaps": tuple(fields["gaps"]), "last_s": 0.0})


def _superseded(home: Home) -> list[str]:
    return [path.name for path in home.approvals.glob("superseded/*")]


def _delete_superseded(home: Home, entry: Entry) -> None:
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
                directory.rmdir()


def _has_room(home: Home, new: Entry, size_bytes: int) -> bool:
    is_allowed = new.standing == "allowed"
    undecided = [entry for entry in entries(home) if not entry.decision and (entry.standing == "allowed") == is_allowed]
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
            _study_path(home, entry.scope).parent.rmdir()
    for path in home.approvals.glob("code/*.fab"):
        if path.stem not in used_code:
            with contextlib.suppress(OSError):
                path.unlink()
