"""Back up and restore a centre's irreplaceable state as one archive, for ``fl server backup`` and ``restore``.

A backup contains the store as a SQLite file (a SQLite online backup, or a single-transaction snapshot of PostgreSQL),
``server.toml``, the certificate authority, the gateway's key, the roster and its signing key, and the models that have
an alias. It can be restored into either database backend. Journals are large, so the backup only lists them: copy
``runs/`` with any file backup tool. After a restore, the control plane discovers the journals put back into ``runs/``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import os
import shutil
import sqlite3
import tarfile
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fl import __version__
from fl.errors import ConfigError, FLError, StorageError
from fl.journal.event_log import load_state
from fl.system.files import storage_error
from server.home import Home
from server.store import Store, copying
from server.store.backends import Backend, Postgres, SqliteFile, select_backend
from server.store.database import REVISION

FORMAT = 1
METADATA, STORE = "backup.json", "store.db"
INCLUDED = ("server.toml", "ca", "gateway", "secagg", "models")
"""Files and directories that are copied unchanged."""
EXCLUDED_SUFFIXES = (".log", ".sock", ".part", "lock", "ledger.db", "ledger.db-wal", "ledger.db-shm")
"""Suffixes of the files that are excluded."""


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """A journal that existed when the backup was written."""

    name: str
    status: str
    rounds: int


def write(home: Home, file: Path) -> list[Listed]:
    """Write a backup. The centre may be running.

    Args:
        home: The centre's state directory.
        file: The archive, which must not exist. It gets mode 0600 because it contains private keys.

    Returns:
        The existing journals, which are not included.

    Raises:
        ConfigError: If ``home`` is not a centre's state directory, or the file exists.
        StorageError: If the archive cannot be written. No partial file is left behind.
    """
    config = home.config()
    if file.exists():
        raise ConfigError(f"{file} already exists", hint="choose another file name: a backup is never overwritten")
    backend = select_backend(home.store, config.store.url_file)
    journals = _journals(home.runs)
    part = file.with_name(f".{file.name}.part")
    try:
        with os.fdopen(os.open(part, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as raw:
            with tempfile.TemporaryDirectory(dir=file.resolve().parent) as folder:
                copy = Path(folder) / STORE
                _copy_store(backend, copy)
                facts = {
                    "format": FORMAT,
                    "fedfleet": __version__,
                    "step": REVISION,
                    "at_s": round(time.time()),
                    "journals": [dataclasses.asdict(entry) for entry in journals],
                }
                with tarfile.open(fileobj=raw, mode="w:gz", compresslevel=3) as tar:
                    _add(tar, METADATA, json.dumps(facts, indent=2).encode())
                    tar.add(copy, STORE)
                    for included in INCLUDED:
                        if (home.path / included).exists():
                            tar.add(home.path / included, included, filter=_exclude_transient)
            raw.flush()
            os.fsync(raw.fileno())
        part.replace(file)
    except OSError as err:
        raise storage_error(file, err) from err
    finally:
        part.unlink(missing_ok=True)
    return journals


def restore(file: Path, home: Home) -> list[Listed]:
    """Restore a centre's state directory from a backup.

    Args:
        file: The backup archive.
        home: The state directory, which must be empty or not exist.

    Returns:
        The journals that existed at backup time and must be copied into ``runs/`` separately.

    Raises:
        ConfigError: If ``home`` is not empty, or the file is not a backup or was written by a newer fedfleet.
        StorageError: If the state directory cannot be written.
    """
    if home.path.exists() and any(home.path.iterdir()):
        raise ConfigError(f"{home.path} is not empty", hint="pass a new directory with --home")
    facts = read(file)
    part = home.path.with_name(f".{home.path.name}.part")
    try:
        part.mkdir(mode=0o700, parents=True)
    except OSError as err:
        raise storage_error(part, err) from err
    try:
        with _opened(file) as tar:
            tar.extractall(part, filter="data")
        (part / METADATA).unlink()
        backend = select_backend(part / STORE, Home(part).config().store.url_file)
        if isinstance(backend, Postgres):
            with contextlib.closing(Store(part / STORE)) as copied, contextlib.closing(Store(backend)) as store:
                copying.copy(copied, store)
            for file_of_store in part.glob(f"{STORE}*"):
                file_of_store.unlink()
        if home.path.exists():
            home.path.rmdir()
        part.rename(home.path)
    except OSError as err:
        raise storage_error(home.path, err) from err
    finally:
        shutil.rmtree(part, ignore_errors=True)
    home.path.chmod(0o700)
    home.open_store().close()  # migrates the schema and checks that the store opens
    return [Listed(**entry) for entry in facts["journals"]]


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
    if facts.get("store", STORE) != STORE:
        raise ConfigError(
            f"{file} contains a pg_dump dump instead of {STORE}", hint="restore it with the version that wrote it"
        )
    if int(str(facts["format"])) > FORMAT or str(facts["step"]) > REVISION:
        raise ConfigError(f"{file} was written by fedfleet {facts['fedfleet']}", hint="install that version or later")
    return facts


def _copy_store(backend: Backend, copy: Path) -> None:
    if isinstance(backend, SqliteFile):
        try:
            with (
                contextlib.closing(sqlite3.connect(backend.path)) as source,
                contextlib.closing(sqlite3.connect(copy)) as to,
            ):
                source.backup(to)
        except sqlite3.Error as err:
            raise StorageError(f"cannot copy {backend.path}: {err}") from err
        return
    with contextlib.closing(Store(backend, upgrade=False)) as store, contextlib.closing(Store(copy)) as copied:
        copying.copy(store, copied)


@contextlib.contextmanager
def _opened(file: Path) -> Iterator[tarfile.TarFile]:
    try:
        with tarfile.open(file) as tar:
            yield tar
    except (tarfile.TarError, EOFError) as err:
        raise ConfigError(f"{file} is not a backup of a centre, or is incomplete: {err}") from err
    except FileNotFoundError as err:
        raise ConfigError(f"no such file: {file}") from err


def _journals(folder: Path) -> list[Listed]:
    found = []
    for directory in sorted(folder.iterdir()) if folder.is_dir() else []:
        with contextlib.suppress(FLError):
            state = load_state(directory)
            found.append(Listed(directory.name, state.status, state.committed_rounds))
    return found


def _exclude_transient(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if member.name.endswith(EXCLUDED_SUFFIXES) else member


def _add(tar: tarfile.TarFile, name: str, data: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size, member.mode, member.mtime = len(data), 0o600, int(time.time())
    tar.addfile(member, io.BytesIO(data))
