"""Unpacks a backup into a staging directory, which gets the state directory's name last."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from sqlalchemy import select

from fl.errors import ConfigError, JournalError
from fl.journal import snapshot
from fl.system.files import storage_error, sync_directory, write_atomic
from fl.system.files.archives import sync_tree
from fl.system.files.file_errors import writing
from server.backup.archive import METADATA, STORE, Listed, read, unpack
from server.home import Home
from server.store import Store, copying, releases
from server.store.backends import Postgres, select_backend
from server.store.tables import Audit

_COPIED = ".copied"
"""In the staging directory: identifies the rows that go to PostgreSQL, whose commit decides the restore."""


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
        ConfigError: If ``home`` is not empty or cannot be replaced, or the file is not a backup or is too new.
        StorageError: If the state directory cannot be written.
    """
    if home.path.exists() and any(home.path.iterdir()):
        raise ConfigError(f"{home.path} is not empty", hint="pass a new directory with --home")
    target = home.path.resolve()
    if os.path.ismount(target) or target == Path.cwd():
        raise ConfigError(
            f"a restore cannot replace {home.path}, which is a mount point or the current directory",
            hint=f"pass a directory inside it, such as --home {home.path / 'server'}",
        )
    facts = read(file)
    part = target.with_name(f".{target.name}.part")
    is_staged = _has_filled_database(Home(part), facts["at_s"])
    try:
        if not is_staged:
            _stage(file, Home(part), facts["at_s"], settings, adjust)
        if (part / _COPIED).exists():
            for file_of_store in part.glob(f"{STORE}*"):
                file_of_store.unlink()
        if target.exists():
            target.rmdir()
        part.rename(target)
        sync_directory(target.parent)
        (target / _COPIED).unlink(missing_ok=True)
    except OSError as err:
        raise storage_error(home.path, err) from err
    finally:
        shutil.rmtree(part, ignore_errors=True)
    home.path.chmod(0o700)
    home.open_store().close()  # migrates the schema and checks that the store opens
    return [Listed(**entry, is_included=(home.runs / entry["name"]).exists()) for entry in facts["journals"]]


def _stage(
    file: Path, staged: Home, backup_s: float, settings: str | None, adjust: Callable[[Home, Store], None] | None
) -> None:
    """Prepare the directory, and then fill the database if the store is on PostgreSQL."""
    part = staged.path
    shutil.rmtree(part, ignore_errors=True)  # left by a restore that was killed
    with writing(part):
        part.mkdir(mode=0o700, parents=True)
    unpack(file, part)
    (part / METADATA).unlink()
    if settings is not None:
        write_atomic(staged.config_file, settings)
    backend = select_backend(part / STORE, staged.config().store.url_file)
    with contextlib.closing(Store(part / STORE, directories=())) as copied:  # the backup is the way back
        with copied.write() as session:
            releases.skip_numbers(session, backup_age_s=time.time() - backup_s)
        if adjust:
            adjust(staged, copied)
        content = _content_of(copied, backup_s)
    _mark_restored(staged.runs)
    sync_tree(part)
    if isinstance(backend, Postgres):
        with contextlib.closing(Store(backend, as_is=True)) as store:
            copying.check_empty(store)  # before a migration, because it may be the store of another centre
        write_atomic(part / _COPIED, content)
        with contextlib.closing(Store(part / STORE)) as copied, contextlib.closing(Store(backend)) as store:
            copying.copy(copied, store)


def _has_filled_database(staged: Home, backup_s: float) -> bool:
    """Whether a restore of the same backup was killed after the commit in PostgreSQL, and so has only to be moved."""
    if not (staged.path / _COPIED).exists():
        return False
    with contextlib.closing(staged.open_store()) as store:
        content = _content_of(store, backup_s)
    return bool(content) and content == (staged.path / _COPIED).read_text()


def _content_of(store: Store, backup_s: float) -> str:
    with store.read() as session:
        chain = session.scalar(select(Audit.chain).order_by(Audit.number.desc()).limit(1))
    return f"{backup_s} {chain}" if chain else ""


def _mark_restored(folder: Path) -> None:
    for directory in list(folder.iterdir()) if folder.is_dir() else []:
        with contextlib.suppress(JournalError):  # no journal, or one that cannot be resumed anyway
            snapshot.mark_restored(directory, time.time())
