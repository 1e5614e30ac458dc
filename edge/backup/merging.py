"""Decides which files of an unpacked backup enter a state directory that may have newer ones.

==============================================  =================================================================
the owner's settings, policy and datasets       the backup's, unless the chart or a link supplies them
keys and certificates                           those with the later certificate
privacy ledgers, egress log                     the longer of two files, if it continues the other
secure aggregation ledger                       the union of both
the console's users                             the directory's; the backup adds those not logged as removed
everything else, such as decisions and models   the directory's; the backup adds what is missing
==============================================  =================================================================
"""

from __future__ import annotations

import contextlib
import dataclasses
import filecmp
import os
from pathlib import Path

from cryptography import x509

from edge.backup.contents import matches
from edge.home import Home
from edge.owner.egress import HEAD, head_position, log, spending
from edge.owner.egress.reader import Reader
from edge.status import console_users
from fl.errors import FLError, RefusedError
from fl.privacy.ledger import Ledger as PrivacyLedger
from fl.privacy.ledger import NewerLedgerError, ledger_paths
from fl.secagg import differencing
from fl.secagg.errors import SecAggError
from fl.secagg.ledger import Ledger, RunEntry
from fl.secagg.storage import load_ledger, save_ledger

_OWNERS = ("site.toml", "*policy.toml*", "*datasets.toml*", "keys/policy.pub")
_IDENTITY = ("keys/transport.key", "keys/node.key", "secagg/identity.key", "certificates", "node.pub", "identity.pub")
_SERVING = ("serving", "models")
_SECAGG_LEDGER = "secagg/ledger.json"


@dataclasses.dataclass(slots=True)
class Plan:
    """The changes of a restore. Paths are relative to the state directory."""

    restored: list[str] = dataclasses.field(default_factory=list)
    """The backup's files that enter the directory."""
    displaced: list[str] = dataclasses.field(default_factory=list)
    """The directory's files that are set aside first."""
    unused: list[str] = dataclasses.field(default_factory=list)
    """The backup's logs and ledgers that have another history than the directory's, and are set aside too."""
    retained: list[str] = dataclasses.field(default_factory=list)
    """What stays although the backup has another version, in words."""
    known_rho: dict[str, float] = dataclasses.field(default_factory=dict)
    """The backup's total of each budget whose ledger does not contain it afterwards."""


def plan(home: Home, backup: Home) -> Plan:
    """Compare a state directory with an unpacked backup. Only the backup's secure aggregation ledger is changed."""
    merger = _Merger(home, backup)
    merger.merge_log()
    for budget, path in ledger_paths(backup.secagg).items():
        merger.merge_privacy_ledger(budget, str(path.relative_to(backup.path)))
    merger.merge_secagg_ledger()
    merger.skip_removed_users()
    merger.merge_rest()
    return merger.plan


class _Merger:
    def __init__(self, home: Home, backup: Home) -> None:
        self.plan = Plan()
        self._home = home
        self._backup = backup
        self._undecided = {str(path.relative_to(backup.path)) for path in backup.path.rglob("*") if path.is_file()}

    def merge_log(self) -> None:
        head = f"egress/{HEAD}"
        segments = sorted(name for name in self._undecided if name.startswith("egress/") and name != head)
        if all(map(self._is_same_history, segments)):
            for name in segments:
                self._decide(name, is_restored=self._is_longer(name), what="the newer egress log")
            ours, theirs = (head_position(_content(site.path / head)) for site in (self._home, self._backup))
            self._decide(head, is_restored=theirs > ours)
        elif any("reply" in entry for entry in Reader(self._home.egress).forward()):
            self._leave_unused([*segments, head], "the egress log, which has other replies than the backup's")
        else:  # the log of a new state directory, from which nothing has left
            self.plan.displaced += [f"egress/{name}" for name in os.listdir(self._home.egress)]
            for name in (*segments, head):
                self._restore(name)

    def merge_privacy_ledger(self, budget: str, name: str) -> None:
        head = str(Path(name).with_suffix(".head"))
        ours, theirs = (_counted_lines(site.path / head) for site in (self._home, self._backup))
        what = f"the newer privacy ledger of {budget}" if budget else "the newer privacy ledger"
        is_damaged = _is_damaged(self._home.path / name)
        if is_damaged and ours <= theirs and _size(self._home.path / name) <= _size(self._backup.path / name):
            self._restore(name)
            self._restore(head)
            return
        is_same_history = self._is_same_history(name)
        if is_damaged or not is_same_history:
            self.plan.known_rho[budget] = spending.recorded_rho(self._backup, budget)
        if is_same_history:
            self._decide(name, is_restored=self._is_longer(name), what=what)
            self._decide(head, is_restored=theirs > ours)
        else:
            self._leave_unused([name, head], what)

    def merge_secagg_ledger(self) -> None:
        if _SECAGG_LEDGER not in self._undecided or not (self._home.path / _SECAGG_LEDGER).exists():
            return
        try:
            ours = load_ledger(self._home.path / _SECAGG_LEDGER)
        except SecAggError:
            self._restore(_SECAGG_LEDGER)
            return
        merged = ours
        with contextlib.suppress(SecAggError):  # it was damaged when the backup was written
            merged = _union(ours, load_ledger(self._backup.path / _SECAGG_LEDGER))
        if merged != ours:
            save_ledger(self._backup.path / _SECAGG_LEDGER, merged)
        self._decide(_SECAGG_LEDGER, is_restored=merged != ours, what="the newer secure aggregation ledger")

    def skip_removed_users(self) -> None:
        missing = {}
        for path in console_users.directory(self._backup).glob("*.json"):
            name = str(path.relative_to(self._backup.path))
            if (user := console_users.read(path)) and not (self._home.path / name).exists():
                missing[name] = user
        if not missing:
            return
        removed_at = {
            entry.get("name"): entry["time"]
            for entry in Reader(self._home.egress).forward()
            if entry["event"] == "console_user" and entry.get("outcome") == "removed"
        }
        for name, user in missing.items():
            if removed_at.get(user.name, "") >= user.added:
                self._undecided.remove(name)
                self.plan.retained.append(f"the removal of the console user {user.name}")

    def merge_rest(self) -> None:
        has_newer_identity = _has_newer_certificate(self._home, self._backup)
        is_serving = any(self._home.serving.rglob("rollout.json"))
        # site.toml comes last, so that no command takes a partly restored directory for a site.
        for name in sorted(self._undecided, key=lambda name: (name == "site.toml", name)):
            path = Path(name)
            if is_serving and matches(path, _SERVING):  # an older version may have been withdrawn
                continue
            if self._is_supplied(name):
                self._decide(name, is_restored=False, what=f"{name}, which is supplied from outside")
            elif matches(path, _IDENTITY):
                self._decide(name, is_restored=not has_newer_identity, what="the newer keys and certificates")
            else:
                self._decide(name, is_restored=matches(path, _OWNERS))

    def _is_supplied(self, name: str) -> bool:
        if (self._home.path / name).is_symlink():
            return True
        with contextlib.suppress(FLError):
            return name == "site.toml" and bool(self._home.site().identity_secret)
        return False

    def _decide(self, name: str, *, is_restored: bool, what: str = "") -> None:
        """Restore a missing file, and a different one if ``is_restored``. Otherwise note ``what`` stays."""
        if name not in self._undecided:
            return
        existing = self._home.path / name
        is_same = existing.is_file() and filecmp.cmp(existing, self._backup.path / name, shallow=False)
        if not os.path.lexists(existing) or (is_restored and not is_same):
            self._restore(name)
        elif what and not is_same and what not in self.plan.retained:
            self.plan.retained.append(what)
        self._undecided.discard(name)

    def _restore(self, name: str) -> None:
        if os.path.lexists(self._home.path / name) and name not in self.plan.displaced:
            self.plan.displaced.append(name)
        if name in self._undecided:
            self.plan.restored.append(name)
            self._undecided.remove(name)

    def _leave_unused(self, names: list[str], what: str) -> None:
        self.plan.unused += [name for name in names if name in self._undecided]
        self.plan.retained.append(what)
        self._undecided.difference_update(names)

    def _is_longer(self, name: str) -> bool:
        return _size(self._backup.path / name) > _size(self._home.path / name)

    def _is_same_history(self, name: str) -> bool:
        """Whether one of the two files starts with the other. An incomplete last line does not count."""
        paths = self._home.path / name, self._backup.path / name
        if not all(path.exists() for path in paths):
            return True
        with paths[0].open("rb") as ours, paths[1].open("rb") as theirs:
            while True:
                lines = ours.readline(log.MAX_LINE_BYTES), theirs.readline(log.MAX_LINE_BYTES)
                if any(not line.endswith(b"\n") and len(line) < log.MAX_LINE_BYTES for line in lines):
                    return True
                if lines[0] != lines[1]:
                    return False


def _union(ours: Ledger, theirs: Ledger) -> Ledger:
    """Return a ledger that refuses whatever either of two refuses."""

    def progress(entry: RunEntry) -> tuple[int, bool, int, int]:
        return entry.round, entry.revealed, entry.attempt, entry.stage

    newest = max(ours, theirs, key=lambda ledger: ledger.roster_version)
    runs = theirs.runs | ours.runs
    for run, entry in theirs.runs.items():
        runs[run] = max(runs[run], entry, key=progress)
    together = dict(ours.together)
    for subject, cohorts in theirs.together.items():
        together[subject] = list(dict.fromkeys([*together.get(subject, ()), *cohorts]))
    answers = dict(ours.answers)
    for day, digests in theirs.answers.items():
        known = answers.get(day, [])
        answers[day] = [*known, *(digest for digest in digests if digest not in known)]
    fits = theirs.fits | ours.fits
    trainings = differencing.merged([*ours.trainings, *theirs.trainings])
    return dataclasses.replace(newest, runs=runs, together=together, answers=answers, fits=fits, trainings=trainings)


def _has_newer_certificate(home: Home, backup: Home) -> bool:
    try:
        ours, theirs = (x509.load_pem_x509_certificate(site.chain.read_bytes()) for site in (home, backup))
    except (OSError, ValueError):
        return False
    return ours != theirs and ours.not_valid_before_utc >= theirs.not_valid_before_utc


def _is_damaged(ledger: Path) -> bool:
    try:
        PrivacyLedger(ledger).read()
    except RefusedError as err:
        return not isinstance(err, NewerLedgerError)
    return False


def _counted_lines(head: Path) -> int:
    count = _content(head).partition(b" ")[0]
    return int(count) if count.isdigit() else 0


def _content(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0
