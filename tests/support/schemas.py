"""Dumps of each release's store, with a row in every table, as input for the migration tests.

A new step needs two new files beside the others, written once, when it is new:

    python -m tests.support.schemas 0004

They are never written again: a step that is edited later no longer fits what is out there, and a test says so.
"""

from __future__ import annotations

import contextlib
import os
import re
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from alembic import command
from alembic.config import Config

from server.store.backends import Backend, Postgres, SqliteFile, from_url, options
from server.store.database import MIGRATIONS
from tests.support.postgres import PostgresServer, programs

FOLDER = Path(__file__).parents[1] / "server" / "store" / "schemas"
STEPS = sorted({path.name.partition(".")[0] for path in FOLDER.glob("*.sql")})
NOT_THE_STORE = re.compile(r"--|SET |SELECT pg_catalog\.set_config|\\(un)?restrict ")
"""Lines of a dump that differ from one version of pg_dump to the next."""


def file_of(step: str, kind: str) -> Path:
    """Return the dump of a schema revision; ``kind`` is ``sqlite`` or ``postgresql``."""
    return FOLDER / f"{step}.{kind}.sql"


def load(step: str, place: Backend) -> None:
    """Restore a revision's dump into an empty database."""
    if isinstance(place, SqliteFile):
        with contextlib.closing(sqlite3.connect(place.path)) as connection:
            connection.executescript(file_of(step, "sqlite").read_text())
    else:
        assert isinstance(place, Postgres)
        _client("psql", place, "-q", "-v", "ON_ERROR_STOP=1", "-f", str(file_of(step, "postgresql")))


def contents(engine: sa.Engine) -> dict[str, list[dict[str, Any]]]:
    """All rows of all tables."""
    found = sa.MetaData()
    with engine.connect() as connection:
        found.reflect(connection)
        return {
            table.name: [dict(row) for row in connection.execute(sa.select(table)).mappings()]
            for table in found.sorted_tables
            if table.name != "alembic_version"
        }


def shape(engine: sa.Engine) -> dict[str, Any]:
    """Return every table's columns, keys and indexes, as the database reports them."""
    look = sa.inspect(engine)
    return {
        table: {
            "columns": {
                one["name"]: (str(one["type"]), one["nullable"], one["default"]) for one in look.get_columns(table)
            },
            "key": look.get_pk_constraint(table),
            "foreign": sorted(map(str, look.get_foreign_keys(table))),
            "unique": sorted(map(str, look.get_unique_constraints(table))),
            "indexes": sorted(map(_index, look.get_indexes(table))),
        }
        for table in look.get_table_names()
    }


def _index(one: Any) -> str:
    """Describe an index, including the condition of a partial index."""
    conditions = {key: _without_array_casts(str(value)) for key, value in one.get("dialect_options", {}).items()}
    return str({**one, "dialect_options": conditions})


def _without_array_casts(condition: str) -> str:
    """PostgreSQL casts the array of an IN as a whole, but after restoring a dump it casts each element."""
    return re.sub(r"::text(\[\])?|[()]", "", condition) if "ARRAY[" in condition else condition


def migrate(step: str, place: Backend) -> sa.Engine:
    """Migrate an empty database up to a revision."""
    engine, config = place.engine(), Config()
    config.set_main_option("script_location", str(MIGRATIONS))
    with engine.execution_options(**options(place, writes=True)).begin() as connection:
        config.attributes["connection"] = connection
        command.upgrade(config, step)
    return engine


def _write(step: str, place: Backend, kind: str) -> None:
    engine = migrate(step, place)
    with engine.execution_options(**options(place, writes=True)).begin() as connection:
        tables = sa.MetaData()
        tables.reflect(connection)
        for table in tables.sorted_tables:
            if table.name != "alembic_version":
                connection.execute(table.insert().values({column.name: _value(column) for column in table.columns}))
    engine.dispose()
    if isinstance(place, SqliteFile):
        with contextlib.closing(sqlite3.connect(place.path)) as source:
            text = "\n".join(source.iterdump())
    else:
        assert isinstance(place, Postgres)
        text = _client("pg_dump", place, "--no-owner", "--no-privileges", "--inserts")
    kept = [line for line in text.splitlines() if line.strip() and not NOT_THE_STORE.match(line)]
    file_of(step, kind).write_text("\n".join(kept) + "\n")


def _value(column: sa.Column[Any]) -> Any:
    """Return a valid value, the same for every column of a type, so that foreign keys match."""
    kind = column.type.python_type
    if column.foreign_keys:
        (other,) = column.foreign_keys
        return _value(other.column)
    return {bytes: b"\x00\xffkey", bool: True, int: 1, float: 1.25}.get(kind, f"{column.name} ü"[: _length(column)])


def _length(column: sa.Column[Any]) -> int | None:
    return getattr(column.type, "length", None)


def _client(name: str, place: Postgres, *argv: str) -> str:
    folder = programs()
    assert folder is not None
    where = [f"--host={place.url.host}", f"--port={place.url.port}", f"--username={place.url.username}"]
    done = subprocess.run(
        [str(folder / name), *where, f"--dbname={place.url.database}", *argv],
        capture_output=True,
        text=True,
        env={**os.environ, "PGCLIENTENCODING": "UTF8"},
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def main() -> None:
    """Write the dumps of the named revisions."""
    server = PostgresServer()
    try:
        for step in sys.argv[1:]:
            assert not file_of(step, "sqlite").exists(), f"{step} is out there"
            with tempfile.TemporaryDirectory() as folder:
                _write(step, SqliteFile(Path(folder) / "store.db"), "sqlite")
            _write(step, from_url(server.database(), "here"), "postgresql")
    finally:
        server.end()


if __name__ == "__main__":
    main()
