"""Writes a backup while the centre runs.

The store is copied first, as a SQLite online backup or a single-transaction snapshot of PostgreSQL. Journals are read
afterwards (``fl.journal.snapshot``), so none is behind its run's rows. Meanwhile a lock makes deletions wait with the
removal of files, so that the backup has the files of every run and model in its store.

The log of a run whose journal is not included goes to ``run-logs/``, so that ``runs/`` can be copied back as a whole.
A Flower app's secret seed and recorded replies are never included.
"""

from __future__ import annotations

import contextlib
import io
import json
import logging
import os
import re
import shutil
import tarfile
import tempfile
import time
from collections.abc import Container, Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO, cast

from sqlalchemy import select

from fl import __version__
from fl.errors import BusyError, ConfigError, FLError, JournalError, StorageError
from fl.journal import run_log, snapshot
from fl.journal.event_log import load_state
from fl.system.files import Lock, storage_error, sync_directory
from fl.system.files.archives import add_bytes, add_file, packing
from fl.system.files.file_errors import writing
from server import run_logs
from server.backup.archive import FORMAT, METADATA, STORE, Journals, Listed
from server.home import Home
from server.store import Store
from server.store.backends import Backend, select_backend
from server.store.migrations import backups, gateway_ledger, schema
from server.store.tables import Run

log = logging.getLogger(__name__)

KEYS_AND_SETTINGS = ("server.toml", "ca", "gateway", "secagg")
EXCLUDED_SUFFIXES = (".log", ".sock", ".part", "lock", *gateway_ledger.FILES)
"""Suffixes of the transient files next to the keys. They do not apply to ``models/``, where users choose the names."""
APP_BUNDLE = "app.fab"
"""The only file that a Flower app without a journal needs in order to start."""
PARTS = ".fedfleet-*.backup.part"
"""What a scheduled backup has in its directory until it is finished."""
_ABANDONED_AFTER_S = 86_400.0
_LOCK_POLL_S = 0.1


def write(home: Home, file: Path, *, journals: Journals = "all") -> list[Listed]:
    """Write a backup. The centre may be running. The store is not migrated, so that the backup is a way back.

    Args:
        home: The centre's state directory.
        file: The archive, which must not exist. It gets mode 0600 because it contains private keys.
        journals: The journals to include, with their checkpoints. ``unfinished`` means all but the completed runs.

    Returns:
        All existing journals.

    Raises:
        ConfigError: If ``home`` is not a centre's state directory, or the file exists.
        StorageError: If the archive cannot be written. No partial file is left behind.
    """
    with locked(home):
        return write_locked(home, file, journals)


@contextlib.contextmanager
def locked(home: Home) -> Iterator[None]:
    """Wait for any other backup of this centre, and keep deletions from removing files."""
    home.config()
    lock = Lock(home.backup_lock)
    with contextlib.suppress(StorageError):  # on a read-only volume, nothing can be deleted either
        while not _try_acquire(lock):
            time.sleep(_LOCK_POLL_S)
    try:
        yield
    finally:
        lock.release()


def write_locked(home: Home, file: Path, journals: Journals) -> list[Listed]:
    """Like ``write``, within ``locked``."""
    refuse_existing(file)
    remove_parts(file.parent, older_than_s=_ABANDONED_AFTER_S)
    part = file.with_name(f".{file.name}.part")
    try:
        with os.fdopen(os.open(part, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as raw:
            with tempfile.TemporaryDirectory(".backup.part", ".fedfleet-", file.resolve().parent) as folder:
                listed = _pack(home, raw, journals, Path(folder, STORE))
            raw.flush()
            os.fsync(raw.fileno())
        part.replace(file)
        sync_directory(file.parent)
    except OSError as err:
        cause = storage_error(file, err).message
        raise StorageError(cause, hint="check that the directory exists, is writable and has space") from err
    finally:
        with contextlib.suppress(OSError):  # on a read-only volume, even for a missing file
            part.unlink()
    return listed


def refuse_existing(file: Path) -> None:
    """Raise ``ConfigError`` if a backup's name is taken."""
    if file.exists():
        raise ConfigError(f"{file} already exists", hint="choose another file name: a backup is never overwritten")


def measure_bytes(home: Home, journals: Journals) -> int:
    """Return the disk space that writing a backup needs now, by compressing one and discarding it."""
    counter = _Counter()
    with writing(Path(tempfile.gettempdir())), tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, STORE)
        _pack(home, cast(BinaryIO, counter), journals, copy)
        return counter.size_bytes + copy.stat().st_size


def remove_parts(directory: Path, *, older_than_s: float) -> None:
    """Remove what killed backups left. Scheduled backups have unique names, so no later one overwrites it."""
    for path in directory.glob(PARTS):
        with contextlib.suppress(OSError):
            if older_than_s and time.time() - path.lstat().st_mtime < older_than_s:
                continue
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()


def copy_store(backend: Backend, copy: Path) -> str:
    """Copy the store without migrating it, and return its revision."""
    with contextlib.closing(Store(backend, upgrade=False, as_is=True)) as store, store.read() as session:
        schema.write_copy(backend, session.connection(), copy)
    with contextlib.closing(Store(copy, as_is=True)) as copied:
        return str(copied.revision())


class _Counter(io.RawIOBase):
    """A file that only counts its bytes."""

    size_bytes = 0

    def write(self, data: Any) -> int:
        self.size_bytes += len(data)
        return len(data)


def _try_acquire(lock: Lock) -> bool:
    try:
        lock.acquire()
    except BusyError:
        return False
    return True


def _pack(home: Home, raw: BinaryIO, journals: Journals, copy: Path) -> list[Listed]:
    """Write the archive to ``raw``, through a copy of the store."""
    started_s = time.time()
    names = {directory.name for directory in home.runs.glob("*/")}
    revision = copy_store(select_backend(home.store, home.config().store.url_file), copy)
    # A run that is submitted after the copy is left out, because a restore would adopt it without its project.
    names |= _run_names(copy, revision)
    directories = [home.runs / name for name in sorted(names) if (home.runs / name).is_dir()]
    listed = _journals(directories, journals)
    facts = {
        "format": backups.format_for(revision, 1 if journals == "none" else FORMAT),
        "includes_journals": journals != "none",
        "selection": journals,
        "fedfleet": __version__,
        "step": revision,
        "at_s": int(started_s),
        "started_s": started_s,
        "state_directory": str(home.path.resolve()),
        "journals": [{"name": entry.name, "status": entry.status, "rounds": entry.rounds} for entry in listed],
    }
    with packing(raw) as tar:
        add_bytes(tar, METADATA, json.dumps(facts, indent=2).encode())
        _add_path(tar, copy, STORE)
        for top in KEYS_AND_SETTINGS:
            for path, name in _tree(home, top):
                if not _is_transient(name):
                    _add_path(tar, path, name)
        for path, name in _tree(home, home.models.name):
            if not path.match(".*.part"):
                _add_path(tar, path, name)
        if journals != "none":
            _add_runs(tar, directories, listed, journals)
        _add_code(tar, home, listed)
        _add_logs(tar, home, {entry.name for entry in listed if entry.is_included})
    return listed


def _run_names(copy: Path, revision: str) -> set[str]:
    if not schema.has_audit_log(revision):  # the runs came with the audit log
        return set()
    with contextlib.closing(Store(copy, as_is=True)) as store, store.read() as session:
        return set(session.scalars(select(Run.name)))


def _tree(home: Home, top: str) -> Iterator[tuple[Path, str]]:
    """Yield a top-level path and all below it, with their names in the archive. It may be a link to another volume."""
    root = home.path / top
    yield root, top
    for folder, subfolders, names in os.walk(root):
        subfolders.sort()
        for path in (Path(folder, name) for name in (*subfolders, *sorted(names))):
            yield path, str(path.relative_to(home.path))


def _add_path(tar: tarfile.TarFile, path: Path, name: str) -> None:
    """Add a directory's entry or a file's content, unless it was removed since it was listed."""
    with contextlib.ExitStack() as stack:
        try:
            if path.is_dir():
                tar.add(path.resolve(), name, recursive=False)
                return
            if not path.is_file():
                return
            file = stack.enter_context(path.open("rb"))
        except FileNotFoundError:
            return
        add_file(tar, name, file, os.fstat(file.fileno()).st_size)


def _journals(directories: Sequence[Path], wanted: Journals) -> list[Listed]:
    found = []
    for directory in directories:
        with contextlib.suppress(FLError):
            state = load_state(directory)
            is_included = wanted == "all" or (wanted == "unfinished" and state.status != "completed")
            found.append(Listed(directory.name, state.status, state.committed_rounds, is_included))
    return found


def _add_runs(tar: tarfile.TarFile, directories: Sequence[Path], listed: list[Listed], wanted: Journals) -> None:
    """Add the included journals, and the directories of damaged journals and of Flower apps without one."""
    journals = {entry.name: entry for entry in listed}
    for directory in directories:
        if directory.name not in journals:
            paths = snapshot.all_paths(directory) if wanted == "all" else [directory / APP_BUNDLE]
            _add_files(tar, directory, snapshot.plain_files(directory, paths))
        elif journals[directory.name].is_included:
            try:
                _add_files(tar, directory, snapshot.files(directory))
            except JournalError:  # raised before the first file; one damaged journal must not prevent backups
                _add_files(tar, directory, snapshot.plain_files(directory, snapshot.all_paths(directory)))


def _add_code(tar: tarfile.TarFile, home: Home, listed: list[Listed]) -> None:
    """Add the custom tasks of the journals that are left out, because their models cannot be evaluated without them."""
    for entry in listed:
        if entry.rounds and not entry.is_included:
            journal, retained = home.runs / entry.name, home.retained_code.relative_to(home.path) / entry.name
            for path, file, _ in snapshot.plain_files(journal, snapshot.code_files(journal)):
                add_bytes(tar, f"{retained}/{path}", file.read())


def _add_logs(tar: tarfile.TarFile, home: Home, included: Container[str]) -> None:
    """Add the log of each run, unless its included journal has all of it."""
    try:
        attempts = run_logs.flower_runs_by_name(home)
    except StorageError as err:
        attempts = {}
        log.warning("the logs that only SuperLink has are left out: %s", err.message)
    for name in run_logs.run_names(home):
        if name in included and run_logs.is_stored(home, name) and not (home.restored_logs / name).exists():
            continue
        try:
            lines = run_logs.read(home, name, flower_runs=attempts.get(name, []))
        except StorageError as err:  # one damaged log must not prevent backups
            log.warning("the log of run %s is left out: %s", name, err.message)
            continue
        if lines:
            add_bytes(tar, f"{home.restored_logs.name}/{name}/{run_log.FILE}", run_log.encode(lines))


def _add_files(tar: tarfile.TarFile, directory: Path, files: Iterator[snapshot.SnapshotFile]) -> None:
    for path, file, size_bytes in files:
        add_file(tar, f"runs/{directory.name}/{path}", file, size_bytes)


def _is_transient(name: str) -> bool:
    is_rotated_log = re.search(r"\.log\.\d+$", name)
    return bool(is_rotated_log) or any(part.endswith(EXCLUDED_SUFFIXES) for part in name.split("/"))
