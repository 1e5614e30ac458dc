"""Scheduled backups: the files named ``fedfleet-*.backup`` in the directories that the audit log names.

The centre removes such a file only to keep a bound, or because it holds an erased model. It never removes the last
complete one, and raises an alert instead, which is an audit record that ``server.views.expiring`` reports.

Whether a backup holds an erased model is read from the backup's own store each time. No progress is stored, so a
replacement that was killed at any point is completed by the next call.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.errors import ConfigError, FLError, StorageError
from fl.journal.event_log import EVENTS
from fl.system.files import Lock, state_directory, sync_directory
from fl.system.files.disk import size_bytes
from fl.system.files.file_errors import writing
from server.backup import archive, erasures
from server.backup.archive import Journals, Listed
from server.backup.erasures import KnownErasure
from server.backup.writing import PARTS, locked, measure_bytes, refuse_existing, remove_parts, write_locked
from server.home import Home
from server.store import Store, audit, backup_log
from server.store.audit import Actor
from server.store.backends import Postgres
from server.store.backup_log import SCHEDULED
from server.store.database import REVISION
from server.store.migrations import schema
from server.store.tables import Audit, Run

log = logging.getLogger(__name__)

_CENTRE = Actor(who="fl", via="controller")
_MAX_RESERVE_BYTES = 256 << 20
_SLACK_BYTES = 64 << 10
"""For the file system's blocks, and for what the centre writes between the measurement and the backup."""

_record_lock = threading.Lock()


def new_name(directory: Path) -> Path:
    """Return an unused path for a scheduled backup, named by the time."""
    while (file := directory / SCHEDULED.replace("*", timestamp())).exists():
        time.sleep(0.1)
    return file


def timestamp() -> str:
    """Return the current time as it appears in the names of backups."""
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())


def files(directory: Path) -> list[Path]:
    """Return a directory's scheduled backups, the oldest first. One that cannot be read counts as the oldest."""

    def age_key(file: Path) -> tuple[float, str]:
        try:
            return archive.read(file)["started_s"], file.name
        except ConfigError:
            return 0.0, file.name

    return sorted(filter(Path.is_file, directory.glob(SCHEDULED)), key=age_key)


def location(file: Path, home: Home) -> dict[str, str] | None:
    """Return the audit log's facts about a backup that is written or restored, which ``directories`` reads."""
    if not file.match(SCHEDULED):
        return None
    return {"directory": state_directory.contract(str(file.parent.resolve()), home.root)}


def directories(session: Session, home: Home) -> list[Path]:
    """Return the existing directories in which the audit log shows scheduled backups."""
    query = select(Audit.subject, Audit.before).where(Audit.action.in_((backup_log.BACKUP, backup_log.RESTORE)))
    stored = set()
    for subject, before in session.execute(query):
        if before:
            stored.add(json.loads(before)["directory"])
        elif Path(subject).match(SCHEDULED):
            stored.add(str(Path(subject).parent))
    paths = {Path(state_directory.expand(directory, home.root)) for directory in stored}
    return sorted({path.resolve() for path in paths if path.is_absolute() and _is_directory(path)})


def own_directories(store: Store, home: Home) -> list[Path]:
    """Return ``directories``, without those that another running centre writes, as after a trial of a restore."""
    with store.read() as session:
        found = directories(session, home)
    return [directory for directory in found if not _has_other_writer(directory, home)]


def take(
    home: Home, file: Path, actor: Actor, *, journals: Journals = "all", keep: int | None = None, may_free: bool = False
) -> list[Listed]:
    """Write any backup and audit it. After a scheduled one, apply the bound and the erasures to its directory.

    Args:
        home: The centre's state directory.
        file: The archive, which must not exist.
        actor: The operator.
        journals: The journals to include.
        keep: The number of scheduled backups to keep; ``None`` for all. A number implies ``may_free``.
        may_free: Whether the oldest scheduled backups may be removed if the new file would not fit.

    Raises:
        ConfigError: As ``server.backup.write``, or if ``keep`` is given for a file that is not named like a schedule's.
        StorageError: If the backup cannot be written.
    """
    is_scheduled = file.match(SCHEDULED)
    if keep is not None and not is_scheduled:
        raise ConfigError(
            f"--keep-last applies to the backups named {SCHEDULED}, but this one is {file.name}",
            hint=f"name it like {SCHEDULED.replace('*', timestamp())}, or omit --keep-last",
        )
    may_free = may_free or keep is not None
    with contextlib.closing(home.open_store(as_is=True)) as store:
        with locked(home):
            refuse_existing(file)
            is_unattended = is_scheduled or may_free
            with _alerting(store, f"the backup {file.name} failed") if is_unattended else contextlib.nullcontext():
                if may_free:
                    _make_room(home, store, file.parent, journals, removable=files(file.parent))
                listed = write_locked(home, file, journals)
                _audit(home, store, file, actor)
                alert = "" if keep is None else _apply_bound(home, store, file, keep, is_complete=journals == "all")
            if is_scheduled:
                backup_log.set_alert(store, _CENTRE, alert)
            if alert:
                log.warning("%s", alert)
        if is_scheduled and store.revision() == REVISION:
            apply_erasures(home, store)
    return listed


def apply_erasures(home: Home, store: Store) -> bool:
    """Record the erasures beside the scheduled backups, and replace the backups that hold an erased model.

    Returns:
        Whether no scheduled backup holds one. Otherwise the replacement waits for the removal of the model's files or
        for the confirmation of a restore, or it has failed and raised the alert.
    """
    is_done = True
    for directory in own_directories(store, home):
        try:
            with _alerting(store, f"the backups in {directory} may still hold an erased model"):
                is_done &= _replace(home, store, directory)
        except FLError as err:
            log.error("could not apply the erasures to the backups in %s: %s", directory, err.message)
            is_done = False
    return is_done


def record_erasures(home: Home, store: Store) -> None:
    """Write the record of erasures in the state directory and beside the scheduled backups, where that is possible."""
    with store.read() as session:
        known = erasures.in_store(session)
    for directory in (home.path, *own_directories(store, home)) if known else ():
        _record(directory, known)


def has_erased_models(home: Home, store: Store) -> bool:
    """Return whether a scheduled backup may still hold a model that the store has erased."""
    with store.read() as session:
        known = erasures.in_store(session)
    try:
        return any(_holders(directory, known) for directory in own_directories(store, home))
    except StorageError:
        return True


class Replacement(threading.Thread):
    """Runs ``apply_erasures``, which takes as long as a backup, without keeping its caller or the process."""

    def __init__(self, home: Home, store: Store) -> None:
        super().__init__(name="backups", daemon=True)
        self._home = home
        self._store = store
        self.is_done = False

    def run(self) -> None:
        """Replace the backups, and set ``is_done`` if none holds an erased model."""
        try:
            self.is_done = apply_erasures(self._home, self._store)
        except (FLError, OSError) as err:
            log.error("could not apply the erasures to the backups: %s", err)


@contextlib.contextmanager
def _alerting(store: Store, effect: str) -> Iterator[None]:
    try:
        yield
    except FLError as err:
        with contextlib.suppress(FLError):  # if the store has failed too, the backup becomes overdue
            backup_log.set_alert(store, _CENTRE, f"{effect}: {err.message}")
        raise


def _audit(home: Home, store: Store, file: Path, actor: Actor) -> None:
    with store.write() as session:
        subject = state_directory.contract(str(file), home.root)
        audit.append(session, actor, backup_log.BACKUP, subject, before=location(file, home))


def _is_directory(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return path.is_dir()
    return False


def _has_other_writer(directory: Path, home: Home) -> bool:
    with contextlib.suppress(FLError, OSError, IndexError):
        writer = archive.read(files(directory)[-1])["state_directory"]
        lock = Path(writer, "lock")
        return writer not in ("", str(home.path.resolve())) and lock.exists() and Lock(lock).is_held()
    return False


def _last_complete(backups: Sequence[Path]) -> Path | None:
    return next(filter(archive.is_complete, reversed(backups)), None)


def _last_copies(home: Home, store: Store, backups: Sequence[Path]) -> dict[Path, str]:
    """Return the newest complete backups of the runs whose journals the centre has lost, each with one such run."""
    if not schema.has_audit_log(store.revision()):  # the runs came with the audit log
        return {}
    with store.read() as session:
        names = session.scalars(select(Run.name).where(Run.state != "deleted"))
        lost = {name for name in names if not (home.runs / name / EVENTS).is_file()}
    copies = {}
    for file in reversed(backups):
        with contextlib.suppress(ConfigError):
            held = lost.intersection(entry["name"] for entry in archive.read(file)["journals"])
            if held and archive.is_complete(file):
                copies[file] = min(held)
                lost -= held
    return copies


def _remove(file: Path, why: str) -> None:
    with writing(file):
        file.unlink(missing_ok=True)
        sync_directory(file.parent)
    log.info("removed the backup %s, %s", file, why)


# ---- the bounds ----


def _apply_bound(home: Home, store: Store, newest: Path, keep: int, *, is_complete: bool) -> str:
    """Remove the backups beyond ``keep``, and return the alert if one of them must stay."""
    backups = [*(file for file in files(newest.parent) if file.name != newest.name), newest]
    surplus = backups[:-keep]
    protected = _last_complete(backups) if surplus and not is_complete else None
    reasons = {
        file: f"it has the last copy of run {run}, which is missing from {home.runs}; restore it, or delete the run"
        for file, run in _last_copies(home, store, backups).items()
    }
    if protected:
        reasons.setdefault(protected, "no newer backup restores every run and model")
    for file in surplus:
        if file not in reasons:
            _remove(file, f"to keep {keep}")
    retained = next((file for file in surplus if file in reasons), None)
    return f"{retained} is kept beyond the bound of {keep}, because {reasons[retained]}" if retained else ""


def _make_room(home: Home, store: Store, directory: Path, journals: Journals, *, removable: Sequence[Path]) -> None:
    """Remove ``removable`` in order until a backup fits. If it cannot, remove none and raise ``StorageError``."""
    remove_parts(directory, older_than_s=0)
    if not directory.is_dir() or _free_bytes(home, directory) > _upper_bound_bytes(home, store):
        return
    needed_bytes = measure_bytes(home, journals) + _SLACK_BYTES
    missing_bytes = needed_bytes - _free_bytes(home, directory)
    if missing_bytes <= 0:
        return
    backups = files(directory)
    protected = _last_complete(backups) or next(reversed(backups), None)
    last_copies = _last_copies(home, store, backups)
    sizes = {file: size_bytes(file) for file in removable if file != protected and file not in last_copies}
    if sum(sizes.values()) < missing_bytes:
        beside = f" beside {protected.name}, which must stay" if protected else ""
        raise StorageError(
            f"{directory} has no room for a backup of {needed_bytes / 2**20:.1f} MiB{beside}",
            hint="enlarge the volume, remove other files from it, or delete old runs with fl run delete",
        )
    for file, freed_bytes in sizes.items():
        if missing_bytes > 0:
            _remove(file, "to make room")
            missing_bytes -= freed_bytes


def _free_bytes(home: Home, directory: Path) -> int:
    """Return the space that a backup may take. On the centre's own disk, some is left for the runs."""
    usage = shutil.disk_usage(directory)
    is_shared = directory.stat().st_dev == home.path.stat().st_dev
    return usage.free - (min(usage.total // 20, _MAX_RESERVE_BYTES) if is_shared else 0)


def _upper_bound_bytes(home: Home, store: Store) -> int:
    """Return a cheap bound on the space for a backup: the files with their headers, and the store twice."""
    if isinstance(store.place, Postgres):
        with store.read() as session:
            store_bytes = int(session.scalar(select(func.pg_database_size(func.current_database()))) or 0)
    else:
        store_bytes = sum(map(size_bytes, home.path.glob(f"{home.store.name}*")))
    file_bytes = sum(size_bytes(path.resolve()) for path in (home.runs, home.models, home.restored_logs))
    return int(1.5 * file_bytes) + 2 * store_bytes + 16 * _SLACK_BYTES


# ---- erasures ----


def _record(directory: Path, known: list[KnownErasure]) -> list[KnownErasure]:
    """Return ``known`` with the directory's other erasures. On a full volume, the replacement may make room."""
    try:
        with _record_lock:
            return erasures.record(directory, known)
    except StorageError as err:
        log.warning("could not record the erasures: %s", err.message)
        return known


def _holders(directory: Path, known: Sequence[KnownErasure]) -> list[Path]:
    """Return the backups that hold one of these models. Raises ``StorageError`` if that cannot be checked."""
    if not known:
        return []
    backups = files(directory)
    for path in (directory, *backups):
        if not os.access(path, os.R_OK) and os.path.lexists(path):
            raise StorageError(f"the centre's account cannot read {path}", hint="write backups with that account")
    return [file for file in backups if _may_hold(file, known)]


def _may_hold(file: Path, known: Sequence[KnownErasure]) -> bool:
    """A backup with a damaged store restores nothing, but its weights can still be unpacked."""
    try:
        started_s = archive.read(file)["started_s"]
    except ConfigError:
        return False
    try:
        return any(map(erasures.in_backup(file).holds, known))
    except ConfigError:
        return file.exists() and any(erasure.submitted_s <= started_s for erasure in known)
    except FileNotFoundError:
        return False


def _replace(home: Home, store: Store, directory: Path) -> bool:
    with store.read() as session:
        known = erasures.in_store(session)
        # An unconfirmed restore must not displace the newer backups, which the operator may still prefer.
        is_unconfirmed = backup_log.awaits_confirmation(session)
    recorded = _record(directory, known)
    has_parts = bool(recorded) and any(directory.glob(PARTS))
    if not has_parts and not _holders(directory, recorded):
        return True
    if is_unconfirmed or _has_files_left(store, known):
        return False
    with locked(home):
        remove_parts(directory, older_than_s=0)
        with store.read() as session:
            contents = erasures.Contents.of(session)
        # A new backup cannot help if this centre, too, has a model that only the record shows as erased.
        holders = _holders(directory, [erasure for erasure in recorded if not contents.holds(erasure)])
        if not holders:
            return not _holders(directory, known)
        journals = max((archive.read(file)["selection"] for file in holders), key=archive.JOURNALS.index)
        if not _has_successor(home, holders[-1], journals):
            _make_room(home, store, directory, journals, removable=holders)
            file = new_name(directory)
            write_locked(home, file, journals)
            _audit(home, store, file, _CENTRE)
        for file in holders:
            _remove(file, "which held an erased model")
        backup_log.set_alert(store, _CENTRE, "")
    return not _holders(directory, known)


def _has_files_left(store: Store, known: Sequence[KnownErasure]) -> bool:
    query = select(Run.number).where(Run.name.in_({erasure.run for erasure in known}), ~Run.is_purged)
    with store.read() as session:
        return session.scalar(query.limit(1)) is not None


def _has_successor(home: Home, holder: Path, journals: Journals) -> bool:
    """Return whether this centre has a whole backup that is newer than ``holder``, and has at least its journals."""
    newest = files(holder.parent)[-1]
    facts = archive.read(newest)
    if newest == holder or facts["state_directory"] != str(home.path.resolve()):
        return False
    with contextlib.suppress(ConfigError):
        archive.verify(newest)
        return archive.JOURNALS.index(facts["selection"]) >= archive.JOURNALS.index(journals)
    return False
