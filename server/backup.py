"""Back up and restore a centre's irreplaceable state as one archive, for ``fl server backup`` and ``restore``.

A backup contains the store as a SQLite file (a SQLite online backup, or a single-transaction snapshot of PostgreSQL),
``server.toml``, the certificate authority, the gateway's key, the roster and its signing key, the models that have
an alias, the released artifacts and uploaded weights. It can be restored into either database backend. Journals are
large, so by default the backup only lists them.
Included journals are read after the store (``fl.journal.snapshot``), so none is behind its run's rows.
The log of a run whose journal is not included goes to ``run-logs/``, so that ``runs/`` can be copied back as a whole.
A Flower app's secret seed and recorded replies are never included.

``restore`` unpacks into a staging directory and renames it last. The commands call it through
``server.actions.recovery``, which suspends the access that may have been revoked since the backup.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import logging
import os
import re
import shutil
import tarfile
import tempfile
import time
import zlib
from collections.abc import Callable, Container, Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

from fl import __version__
from fl.errors import ConfigError, FLError, JournalError, StorageError
from fl.journal import run_log, snapshot
from fl.journal.event_log import load_state
from fl.system._file_errors import writing
from fl.system._handles import open_descriptor
from fl.system.files import storage_error, sync_directory, write_atomic
from server import run_logs
from server.home import Home
from server.store import Store, copying, releases
from server.store.backends import Backend, Postgres, select_backend
from server.store.database import REVISION
from server.store.migrations import backups, schema

log = logging.getLogger(__name__)

FORMAT = 2
"""Format 2 adds ``runs/``. A backup without journals has format 1."""
METADATA, STORE = "backup.json", "store.db"
INCLUDED = ("server.toml", "ca", "gateway", "secagg", "models")
"""Files and directories that are copied unchanged."""
EXCLUDED_SUFFIXES = (".log", ".sock", ".part", "lock", "ledger.db", "ledger.db-wal", "ledger.db-shm")
"""Suffixes of the files that are excluded."""
APP_BUNDLE = "app.fab"
"""The only file that a Flower app without a journal needs in order to start."""
_ABANDONED_AFTER_S = 86_400.0

Journals = Literal["none", "unfinished", "all"]


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """A journal that existed when the backup was written."""

    name: str
    status: str
    rounds: int
    is_included: bool = False


def write(home: Home, file: Path, *, journals: Journals = "none") -> list[Listed]:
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
    config = home.config()
    if file.exists():
        raise ConfigError(f"{file} already exists", hint="choose another file name: a backup is never overwritten")
    backend = select_backend(home.store, config.store.url_file)
    _remove_abandoned(file.parent)
    part, started_s = file.with_name(f".{file.name}.part"), time.time()
    try:
        with os.fdopen(os.open(part, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as raw:
            with tempfile.TemporaryDirectory(".backup.part", ".fedfleet-", file.resolve().parent) as folder:
                copy = Path(folder) / STORE
                revision = _copy_store(backend, copy)
                listed = _journals(home.runs, journals)
                facts = {
                    "format": backups.format_for(revision, 1 if journals == "none" else FORMAT),
                    "includes_journals": journals != "none",
                    "fedfleet": __version__,
                    "step": revision,
                    "at_s": int(started_s),
                    "journals": [
                        {"name": entry.name, "status": entry.status, "rounds": entry.rounds} for entry in listed
                    ],
                }
                with tarfile.open(fileobj=raw, mode="w:gz", compresslevel=3) as tar:
                    _add(tar, METADATA, json.dumps(facts, indent=2).encode())
                    tar.add(copy, STORE)
                    for included in INCLUDED:
                        if (home.path / included).exists():
                            tar.add(home.path / included, included, filter=_exclude_transient)
                    if journals != "none":
                        _add_runs(tar, home.runs, listed, journals)
                    _add_code(tar, home, listed)
                    _add_logs(tar, home, {entry.name for entry in listed if entry.is_included})
            raw.flush()
            os.fsync(raw.fileno())
        part.replace(file)
        sync_directory(file.parent)
    except OSError as err:
        raise storage_error(file, err) from err
    finally:
        part.unlink(missing_ok=True)
    return listed


def _remove_abandoned(directory: Path) -> None:
    """Remove what killed backups left. Scheduled backups have unique names, so no later one overwrites it."""
    for path in directory.glob(".fedfleet-*.backup.part"):
        with contextlib.suppress(OSError):
            if time.time() - path.lstat().st_mtime < _ABANDONED_AFTER_S:
                continue
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()


def restore(
    file: Path, home: Home, *, settings: str | None = None, adjust: Callable[[Home, Store], None] | None = None
) -> list[Listed]:
    """Restore a centre's state directory from a backup, including any access that was revoked since.

    Args:
        file: The backup archive.
        home: The state directory, which must be empty or not exist.
        settings: The text of a ``server.toml`` that replaces the backup's, and selects the database.
        adjust: Changes the unpacked directory and store before they are moved into place.

    Returns:
        The journals that existed at backup time. Those that are not included must be copied into ``runs/`` separately.

    Raises:
        ConfigError: If ``home`` is not empty, or the file is not a backup or was written by a newer fedfleet.
        StorageError: If the state directory cannot be written.
    """
    if home.path.exists() and any(home.path.iterdir()):
        raise ConfigError(f"{home.path} is not empty", hint="pass a new directory with --home")
    facts = read(file)
    part = home.path.with_name(f".{home.path.name}.part")
    shutil.rmtree(part, ignore_errors=True)  # left by a restore that was killed
    with writing(part):
        part.mkdir(mode=0o700, parents=True)
    try:
        with _opened(file) as tar:
            _extract(tar, part.resolve(), file)
        if not (part / STORE).is_file():
            raise ConfigError(f"{file} has no {STORE}", hint="restore a file that fl server backup wrote")
        (part / METADATA).unlink()
        staged = Home(part)
        if settings is not None:
            write_atomic(staged.config_file, settings)
        backend = select_backend(part / STORE, staged.config().store.url_file)
        with contextlib.closing(Store(part / STORE, directories=())) as copied:  # the backup is the way back
            with copied.write() as session:
                releases.skip_numbers(session, backup_age_s=time.time() - facts["at_s"])
            if adjust:
                adjust(staged, copied)
        included = _mark_restored(staged.runs)
        _sync_tree(part)
        if isinstance(backend, Postgres):
            with contextlib.closing(Store(backend, as_is=True)) as store:
                copying._check_empty(store)  # before a migration, because it may be the store of another centre
            with contextlib.closing(Store(part / STORE)) as copied, contextlib.closing(Store(backend)) as store:
                copying.copy(copied, store)
            for file_of_store in part.glob(f"{STORE}*"):
                file_of_store.unlink()
        if home.path.exists():
            home.path.rmdir()
        part.rename(home.path)
        sync_directory(home.path.parent)
    except OSError as err:
        raise storage_error(home.path, err) from err
    finally:
        shutil.rmtree(part, ignore_errors=True)
    home.path.chmod(0o700)
    home.open_store().close()  # migrates the schema and checks that the store opens
    return [Listed(**entry, is_included=entry["name"] in included) for entry in facts["journals"]]


def read(file: Path) -> Mapping[str, Any]:
    """Return a backup's metadata.

    Raises:
        ConfigError: If the file is not a backup, or was written by a newer fedfleet.
    """
    with _opened(file) as tar:
        try:
            member = tar.extractfile(METADATA)
            assert member is not None
            facts: dict[str, Any] = json.loads(member.read())
        except (KeyError, ValueError, AssertionError) as err:
            raise ConfigError(
                f"{file} is not a backup of a centre", hint="create one with fl server backup FILE"
            ) from err
    if int(str(facts["format"])) > FORMAT or str(facts["step"]) > REVISION:
        raise ConfigError(f"{file} was written by fedfleet {facts['fedfleet']}", hint="install that version or later")
    return backups.completed(facts)


@contextlib.contextmanager
def _inspected(file: Path) -> Iterator[tuple[Home, Store]]:
    """Yield a temporary state directory with only a backup's CA and settings, and its store at the current revision."""
    with tempfile.TemporaryDirectory() as folder:
        with _opened(file) as tar, writing(Path(folder)):
            _extract(tar, Path(folder).resolve(), file, only=(STORE, "ca", "server.toml"))
        with contextlib.closing(Store(Path(folder, STORE), directories=())) as store:
            yield Home(Path(folder)), store


def _extract(tar: tarfile.TarFile, directory: Path, file: Path, *, only: Container[str] = ()) -> None:
    """Unpack files, directories and internal links. Debian 12's Python 3.11.2 lacks tarfile's extraction filters."""

    def inside(path: Path) -> Path:
        if not path.resolve().is_relative_to(directory) or member.isdev():
            raise ConfigError(
                f"{file} contains {member.name!r}, which is not a file inside the state directory",
                hint="restore a file that fl server backup wrote",
            )
        return path

    for member in tar:
        if only and member.name.partition("/")[0] not in only:
            continue
        target = inside(directory / member.name)
        (target if member.isdir() else target.parent).mkdir(mode=0o700, parents=True, exist_ok=True)
        if member.issym():
            inside(target.parent / member.linkname)
            target.symlink_to(member.linkname)
        elif member.islnk():
            target.hardlink_to(inside(directory / member.linkname))
        elif source := tar.extractfile(member):
            with source, target.open("wb") as out:
                shutil.copyfileobj(source, out)
            target.chmod(member.mode & 0o755 | 0o600)
            os.utime(target, (member.mtime, member.mtime))


def _copy_store(backend: Backend, copy: Path) -> str:
    """Copy the store without migrating it, and return its revision."""
    with contextlib.closing(Store(backend, upgrade=False, as_is=True)) as store, store.read() as session:
        schema.write_copy(backend, session.connection(), copy)
    with contextlib.closing(Store(copy, as_is=True)) as copied:
        return str(copied.revision())


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[tarfile.TarFile]:
    try:
        with tarfile.open(file) as tar:
            yield tar
    except (tarfile.TarError, EOFError, zlib.error) as err:
        raise ConfigError(f"{file} is not a backup of a centre, or is incomplete: {err}") from err
    except FileNotFoundError as err:
        raise ConfigError(f"no such file: {file}") from err


def _journals(folder: Path, wanted: Journals) -> list[Listed]:
    found = []
    for directory in sorted(folder.iterdir()) if folder.is_dir() else []:
        with contextlib.suppress(FLError):
            state = load_state(directory)
            is_included = wanted == "all" or (wanted == "unfinished" and state.status != "completed")
            found.append(Listed(directory.name, state.status, state.committed_rounds, is_included))
    return found


def _add_runs(tar: tarfile.TarFile, folder: Path, listed: list[Listed], wanted: Journals) -> None:
    """Add the included journals, and the directories of damaged journals and of Flower apps without one."""
    journals = {entry.name: entry for entry in listed}
    for directory in sorted(folder.iterdir()) if folder.is_dir() else []:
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
            journal, kept = home.runs / entry.name, home._kept_code.relative_to(home.path) / entry.name
            for path, file, _ in snapshot.plain_files(journal, snapshot._code_files(journal)):
                _add(tar, f"{kept}/{path}", file.read())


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
            _add(tar, f"{home.restored_logs.name}/{name}/{run_log.FILE}", run_log.encode(lines))


def _add_files(tar: tarfile.TarFile, directory: Path, files: Iterator[snapshot.SnapshotFile]) -> None:
    for path, file, size_bytes in files:
        member = tarfile.TarInfo(f"runs/{directory.name}/{path}")
        status = os.fstat(file.fileno())
        member.size, member.mode, member.mtime = size_bytes, status.st_mode & 0o777, int(status.st_mtime)
        tar.addfile(member, file)


def _mark_restored(folder: Path) -> set[str]:
    """Mark the unpacked journals as restored, and return the names of all unpacked runs."""
    directories = list(folder.iterdir()) if folder.is_dir() else []
    for directory in directories:
        with contextlib.suppress(JournalError):  # no journal, or one that cannot be resumed anyway
            snapshot.mark_restored(directory, time.time())
    return {directory.name for directory in directories}


def _sync_tree(directory: Path) -> None:
    """Sync all files to disk, so that a power failure cannot leave a complete-looking directory of empty files."""
    for path in (*directory.rglob("*"), directory):
        with open_descriptor(path, os.O_RDONLY) as descriptor:
            os.fsync(descriptor)


def _exclude_transient(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    is_rotated_log = re.search(r"\.log\.\d+$", member.name)
    return None if is_rotated_log or member.name.endswith(EXCLUDED_SUFFIXES) else member


def _add(tar: tarfile.TarFile, name: str, data: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size, member.mode, member.mtime = len(data), 0o600, int(time.time())
    tar.addfile(member, io.BytesIO(data))
