"""Remove finished runs from SuperLink's database, which Flower's API cannot do. SuperLink may be running.

Flower adds tables with most releases, so a run's rows are found by their ``run_id``, ``task_id`` and ``series_id``
columns instead of by table name. A contract test fails if a table appears that has none of them and is not known.
SQLite reuses the freed pages: the file stops growing, but does not shrink.
"""

from __future__ import annotations

import dataclasses
import json
import shutil
import sqlite3
from collections.abc import Callable, Collection
from pathlib import Path

from fl.flower.wire.database import opened

APPS = "apps"
"""The directory of ``FLWR_HOME`` in which ``wire.serverapp`` installs apps."""

RUNS_SQL = """
SELECT run_id, override_config, NOT EXISTS (SELECT 1 FROM task WHERE task.run_id = run.run_id AND finished_at IS NULL)
FROM run
"""
UNREFERENCED_OBJECTS_SQL = """
SELECT object_id FROM run_objects AS own JOIN objects USING (object_id) WHERE own.run_id = ?1 AND ref_count = 0
AND object_id NOT IN (SELECT object_id FROM run_objects WHERE run_id <> ?1)
"""
RELEASE_CHILDREN_SQL = """
UPDATE objects SET ref_count = ref_count - 1
WHERE ref_count > 0 AND object_id IN (SELECT child_id FROM object_children WHERE parent_id = ?)
"""
_DELETE_ORPHANED_CONTEXTS_SQL = "DELETE FROM series_context WHERE series_id NOT IN (SELECT series_id FROM run_series)"
"""A ServerApp without its launcher can store its context after its run's removal."""


@dataclasses.dataclass(frozen=True, slots=True)
class StoredRun:
    """A Flower run in SuperLink's database."""

    run_id: int
    config: dict[str, object]
    """The overrides of its run config."""
    is_finished: bool


def stored_runs(database: Path) -> list[StoredRun]:
    """Return all Flower runs; none if the database does not exist.

    Raises:
        StorageError: If the database cannot be read.
    """
    with opened(database, "run") as db:
        rows = db.execute(RUNS_SQL).fetchall() if db else []
    return [StoredRun(run_id % 2**64, json.loads(config or "{}"), bool(done)) for run_id, config, done in rows]


def remove_runs(database: Path, flower_home: Path, run_ids: Collection[int], is_submitting: Callable[[], bool]) -> bool:
    """Remove finished Flower runs in one transaction, with the FABs and installed apps that no other run uses.

    Args:
        database: SuperLink's database file.
        flower_home: ``FLWR_HOME`` of the ServerApps.
        run_ids: The runs. Unknown IDs are ignored.
        is_submitting: Returns whether a run is being submitted. SuperLink stores its FAB before the run itself, so
            the FAB would look unused. It is called while SuperLink cannot write.

    Returns:
        False if nothing was removed because a run is being submitted.

    Raises:
        StorageError: If the database cannot be used.
    """
    with opened(database, "run") as db:
        if db is None:
            return True
        db.execute("PRAGMA foreign_keys = ON")  # for Flower's ON DELETE CASCADE
        db.execute("BEGIN IMMEDIATE")
        db.execute("PRAGMA defer_foreign_keys = ON")
        tables = _tables_by_column(db)
        fabs = {_remove_run(db, tables, run_id - 2**64 if run_id >= 2**63 else run_id) for run_id in run_ids}
        db.execute(_DELETE_ORPHANED_CONTEXTS_SQL)
        in_use = "SELECT 1 FROM run WHERE fab_hash = ?1 UNION ALL SELECT 1 FROM task WHERE fab_hash = ?1"
        unused = [digest for digest in fabs if digest and not db.execute(in_use, (digest,)).fetchone()]
        if unused and is_submitting():
            db.execute("ROLLBACK")
            return False
        for digest in unused:
            _delete(db, tables, "fab_hash", digest)
            _uninstall(flower_home / APPS / digest)
        db.execute("COMMIT")
        return True


def _remove_run(db: sqlite3.Connection, tables: dict[str, list[str]], run_id: int) -> str:
    """Delete a run's rows, and return the hash of its FAB."""
    found = db.execute("SELECT fab_hash, series_id FROM run WHERE run_id = ?", (run_id,)).fetchone()
    fab_hash, series_id = found or ("", None)
    # Objects form trees with reference counts, and runs share objects that have the same content.
    while objects := db.execute(UNREFERENCED_OBJECTS_SQL, (run_id,)).fetchall():
        db.executemany(RELEASE_CHILDREN_SQL, objects)
        db.executemany("DELETE FROM objects WHERE object_id = ?", objects)
    for (task_id,) in db.execute("SELECT task_id FROM task WHERE run_id = ?", (run_id,)).fetchall():
        _delete(db, tables, "task_id", task_id)
    _delete(db, tables, "run_id", run_id)
    if not db.execute("SELECT 1 FROM run WHERE series_id = ?", (series_id,)).fetchone():
        _delete(db, tables, "series_id", series_id)
    return str(fab_hash or "")


def _tables_by_column(db: sqlite3.Connection) -> dict[str, list[str]]:
    tables: dict[str, list[str]] = {}
    query = "SELECT m.name, c.name FROM sqlite_master AS m, pragma_table_info(m.name) AS c WHERE m.type = 'table'"
    for table, column in db.execute(query).fetchall():
        tables.setdefault(column, []).append(table)
    return tables


def _delete(db: sqlite3.Connection, tables: dict[str, list[str]], column: str, value: object) -> None:
    for table in tables.get(column, ()):
        db.execute(f'DELETE FROM "{table}" WHERE {column} = ?', (value,))  # noqa: S608, the names are the schema's


def _uninstall(app: Path) -> None:
    """Rename the directory first, because a partly removed one would count as installed."""
    removed = app.with_name(f".{app.name}.removed")
    shutil.rmtree(removed, ignore_errors=True)
    if app.is_dir():
        app.rename(removed)
        shutil.rmtree(removed, ignore_errors=True)
