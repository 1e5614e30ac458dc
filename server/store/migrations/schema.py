"""Schema migrations that keep the way back: no older centre may be running, and the store is copied first.

A centre of any release holds ``lock`` in its state directory. A centre of this release also holds a lock that names
its schema revision, so that its own processes may migrate, for example when PostgreSQL starts later than they do.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path

import sqlalchemy as sa

from fl.errors import BusyError, StorageError
from fl.system.files import Lock, storage_error, sync_directory
from server.revision import REVISION, revision_lock
from server.store.backends import Backend, SqliteFile, options, translated_errors

log = logging.getLogger(__name__)

MIGRATIONS = Path(__file__).parent
BATCH_SIZE = 1_000
"""Number of rows held in memory at a time."""
_VERSION_TABLE = "alembic_version"


def revision_of(connection: sa.Connection) -> str | None:
    """Return the schema revision; ``None`` for an empty database."""
    if not sa.inspect(connection).has_table(_VERSION_TABLE):
        return None
    return connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar()


def has_audit_log(revision: str | None) -> bool:
    """Return whether a store of this revision can be used as it is, for a backup."""
    return revision not in (None, "0001")


def upgrade(place: Backend, engine: sa.Engine, directories: Sequence[Path]) -> None:
    """Migrate a store to ``REVISION`` in one transaction. ``directories`` and the errors are those of ``Store``."""
    writer = engine.execution_options(**options(place, writes=True), migrates=True)
    with contextlib.ExitStack() as locks, writer.begin() as connection:
        found = revision_of(connection)  # a second process waits for the first, then finds nothing to do
        if found is not None and found < REVISION and directories:
            for directory in directories:
                locks.enter_context(without_older_centre(directory, found, REVISION))
            keep_copy(place, connection, copy := directories[0] / f"store-{found}.db")
            log.warning(
                "migrating the store from revision %s to %s; %s is a copy that the older release can open "
                "(see docs/how-to/back-up-and-restore.md)",
                found,
                REVISION,
                copy,
            )
        migrate(connection, "head")


def migrate(connection: sa.Connection, revision: str) -> None:
    """Migrate within the connection's transaction."""
    from alembic import command  # takes half a second to import, and is needed once per release
    from alembic.config import Config

    config = Config()
    config.set_main_option("script_location", str(MIGRATIONS))
    config.attributes["connection"] = connection
    command.upgrade(config, revision)


@contextlib.contextmanager
def without_older_centre(directory: Path, found: str, wanted: str) -> Iterator[None]:
    """Keep an older centre from starting in a state directory.

    Raises:
        BusyError: If one is running.
    """
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(Lock(directory / "lock"))
        except BusyError as err:
            if not revision_lock(directory, wanted).is_held():
                raise BusyError(
                    f"cannot migrate the store from revision {found} to {wanted} while an older centre is running: "
                    f"{err.message}",
                    hint="stop that centre first, or use its release of fl; fl server backup works meanwhile",
                ) from err
        yield


def keep_copy(place: Backend, connection: sa.Connection, file: Path) -> None:
    """Write the copy that precedes a migration, atomically.

    Raises:
        StorageError: If it cannot be written.
    """
    part = file.with_name(f".{file.name}.part")
    try:
        try:
            _remove(part, "", "-journal", "-wal", "-shm")
            write_copy(place, connection, part)
            _remove(file, "-wal", "-shm")  # SQLite would apply an earlier copy's log to this one
            part.replace(file)
            sync_directory(file.parent)
        finally:
            _remove(part, "", "-journal", "-wal", "-shm")
    except (OSError, StorageError) as err:
        cause = storage_error(file, err) if isinstance(err, OSError) else err
        raise StorageError(
            f"the store was not migrated, because its copy failed: {cause.message}",
            hint=f"check that {file.parent} is writable and has space for a copy of the store",
        ) from err


def write_copy(place: Backend, connection: sa.Connection, file: Path) -> None:
    """Copy a store at its own revision to a new SQLite file with mode 0600. ``connection`` is in a transaction."""
    file.touch(0o600)
    if isinstance(place, SqliteFile):
        try:
            with (
                contextlib.closing(sqlite3.connect(place.path)) as source,
                contextlib.closing(sqlite3.connect(file)) as to,
            ):
                source.backup(to)
        except sqlite3.Error as err:
            raise StorageError(f"cannot copy {place.path}: {err}") from err
        return
    target, revision = SqliteFile(file), revision_of(connection)
    engine = target.engine()
    try:
        with translated_errors(target), engine.begin() as copy:
            migrate(copy, revision or "base")
            for table in tables_of(copy):
                for rows in batches(place, connection, table):
                    copy.execute(table.insert(), rows)
        with contextlib.closing(sqlite3.connect(file)) as written:
            written.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # closing would hide a full disk
    except sqlite3.Error as err:
        raise StorageError(f"cannot write {file}: {err}") from err
    finally:
        engine.dispose()


def tables_of(connection: sa.Connection) -> list[sa.Table]:
    """Return the tables of a store of any revision, each after those that it refers to."""
    metadata = sa.MetaData()
    metadata.reflect(connection)
    return [table for table in metadata.sorted_tables if table.name != _VERSION_TABLE]


def batches(place: Backend, connection: sa.Connection, table: sa.Table) -> Iterator[list[dict[str, object]]]:
    """Yield a table's rows in batches, so that no statement approaches its deadline. Errors name the source."""
    with translated_errors(place):
        found = connection.execute(sa.select(table), execution_options={"yield_per": BATCH_SIZE})
        for rows in found.mappings().partitions():
            yield [dict(row) for row in rows]


def _remove(file: Path, *suffixes: str) -> None:
    for suffix in suffixes:
        Path(f"{file}{suffix}").unlink(missing_ok=True)
