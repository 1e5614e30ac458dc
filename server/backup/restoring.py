"""Unpacks a backup into a staging directory, which gets the state directory's name last."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from fl.errors import ConfigError, JournalError
from fl.journal import snapshot
from fl.system._file_errors import writing
from fl.system.archives import sync_tree
from fl.system.files import storage_error, sync_directory, write_atomic
from server.backup.archive import METADATA, STORE, Listed, read, unpack
from server.home import Home
from server.store import Store, copying, releases
from server.store.backends import Postgres, select_backend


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
    shutil.rmtree(part, ignore_errors=True)  # left by a restore that was killed
    with writing(part):
        part.mkdir(mode=0o700, parents=True)
    try:
        unpack(file, part)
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
        sync_tree(part)
        if isinstance(backend, Postgres):
            with contextlib.closing(Store(backend, as_is=True)) as store:
                copying._check_empty(store)  # before a migration, because it may be the store of another centre
            with contextlib.closing(Store(part / STORE)) as copied, contextlib.closing(Store(backend)) as store:
                copying.copy(copied, store)
            for file_of_store in part.glob(f"{STORE}*"):
                file_of_store.unlink()
        if target.exists():
            target.rmdir()
        part.rename(target)
        sync_directory(target.parent)
    except OSError as err:
        raise storage_error(home.path, err) from err
    finally:
        shutil.rmtree(part, ignore_errors=True)
    home.path.chmod(0o700)
    home.open_store().close()  # migrates the schema and checks that the store opens
    return [Listed(**entry, is_included=entry["name"] in included) for entry in facts["journals"]]


def _mark_restored(folder: Path) -> set[str]:
    """Mark the unpacked journals as restored, and return the names of all unpacked runs."""
    directories = list(folder.iterdir()) if folder.is_dir() else []
    for directory in directories:
        with contextlib.suppress(JournalError):  # no journal, or one that cannot be resumed anyway
            snapshot.mark_restored(directory, time.time())
    return {directory.name for directory in directories}
