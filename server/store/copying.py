"""Copy a whole store into another, between any combination of SQLite and PostgreSQL. Used by ``server.backup``."""

from __future__ import annotations

import sqlalchemy as sa

from fl.errors import ConfigError
from server.store.database import Store
from server.store.migrations import schema
from server.store.tables import Base

BATCH_SIZE = schema.BATCH_SIZE
"""Number of rows held in memory at a time."""


def copy(source: Store, target: Store) -> None:
    """Copy all rows from one consistent snapshot of the source, without blocking its writers.

    Args:
        source: Not modified.
        target: Must be empty. It receives all rows or, after an error, none.

    Raises:
        ConfigError: If the target is not empty.
        StorageError: If either store is unavailable or full.
    """
    tables = Base.metadata.sorted_tables
    with source.read() as old, target.write() as new:
        check_empty(target)
        for table in tables:
            for rows in schema.batches(source.place, old.connection(), table):
                new.execute(table.insert(), rows)
            number = table.autoincrement_column
            if number is not None and new.get_bind().dialect.name == "postgresql":
                # Advance the sequence past the copied rows. SQLite does this automatically.
                sequence = sa.func.pg_get_serial_sequence(table.name, number.name)
                new.execute(sa.select(sa.func.setval(sequence, sa.func.max(number))).select_from(table))


def check_empty(store: Store) -> None:
    """Raise ``ConfigError`` if a store of any revision has a row."""
    with store.read() as session:
        present = sa.inspect(session.connection()).get_table_names()
        for table in Base.metadata.sorted_tables:
            if table.name in present and session.execute(sa.select(sa.literal(1)).select_from(table).limit(1)).first():
                raise ConfigError(
                    f"{store.place.words} is not empty: there is a row in {table.name}",
                    hint="use a database without tables",
                )
