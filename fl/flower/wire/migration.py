"""Creates or migrates SuperLink's database in one transaction, before SuperLink opens it.

Flower's own migration commits each change of the schema separately on SQLite (flwr 1.41 and 1.42), so after a kill in
between, every later start fails. A database in that state, or a damaged one, is set aside. As after a restore, the
centre then registers its nodes again, and resumes its runs from their journals.
"""

from __future__ import annotations

import contextlib
import sqlite3
import sys
from collections.abc import Sequence
from pathlib import Path

import sqlalchemy
from flwr.supercore.state.alembic.utils import _run_migration_workflow

from fl.system.processes import liveness

DAMAGED_SUFFIX = ".damaged"
BUSY_S = 60.0
_PERMANENT_ERRORS = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
"""Unlike a lock, a full disk or a missing permission, these recur at every start."""


def migrate_for(arguments: Sequence[str]) -> None:
    """Migrate the database that SuperLink's command line names, if any."""
    if "--database" in arguments:
        migrate(Path(arguments[arguments.index("--database") + 1]))


def migrate(database: Path) -> None:
    """Bring the database to the schema of the installed Flower."""
    with liveness.long_step("migration"):
        if damage := _try_migration(database):
            retained = _set_aside(database)
            sys.stderr.write(
                f"WARNING cannot open {database}: {damage}; moved it to {retained}, and starting a new one\n"
            )
            _migrate_atomically(database)


def _try_migration(database: Path) -> str:
    """Migrate and check the database, and return what is permanently wrong with it, if anything."""
    try:
        _migrate_atomically(database)
        return _damaged_table(database)
    except (sqlalchemy.exc.SQLAlchemyError, sqlite3.Error) as err:
        cause = getattr(err, "orig", err)
        is_permanent = getattr(cause, "sqlite_errorcode", None) in _PERMANENT_ERRORS
        if is_permanent or isinstance(err, sqlalchemy.exc.NoSuchTableError):
            return str(cause)
        raise


def _damaged_table(database: Path) -> str:
    with contextlib.closing(sqlite3.connect(database, timeout=BUSY_S)) as db:
        for (table,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            if table == "objects":  # models in transit, which can be gigabytes
                db.execute("SELECT count(*) FROM objects NOT INDEXED").fetchone()
            elif db.execute("SELECT * FROM pragma_quick_check(?)", (table,)).fetchone() != ("ok",):
                return f"its table {table} is damaged"
    return ""


def _migrate_atomically(database: Path) -> None:
    url = sqlalchemy.URL.create("sqlite", database=str(database))
    options = {"isolation_level": None, "timeout": BUSY_S}  # the driver would begin no transaction for DDL
    engine = sqlalchemy.create_engine(url, connect_args=options, poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")
        connection.exec_driver_sql("BEGIN IMMEDIATE")
        _run_migration_workflow(engine, connection)


def _set_aside(database: Path) -> Path:
    """Move the database with its write-ahead log, in place of an earlier damaged one."""
    retained = database.with_name(database.name + DAMAGED_SUFFIX)
    for suffix in ("-wal", "-shm", ""):
        target = Path(f"{retained}{suffix}")
        target.unlink(missing_ok=True)
        with contextlib.suppress(FileNotFoundError):
            Path(f"{database}{suffix}").replace(target)
    return retained
