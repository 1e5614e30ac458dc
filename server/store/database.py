"""Open and migrate the centre's store, and provide transactions on it. ``server.store.backends`` has the two backends.

Write transactions take the lock at their start, so they queue instead of failing halfway, and writers never block
readers. Committed changes survive a power failure, so a revocation is never lost.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import sqlalchemy
from sqlalchemy.orm import Session as Session  # for the annotations of pages, which pass it to views

from fl.errors import ConfigError, StorageError
from fl.system.processes import liveness
from server.revision import REVISION as REVISION
from server.store.backends import Backend, SqliteFile, Watch, options, translated_errors
from server.store.migrations import schema
from server.store.tables import Base

log = logging.getLogger(__name__)

MIGRATIONS = schema.MIGRATIONS
RETRY_S = 1.0
SETUP_ERRORS = ("authentication", "password", "does not exist", "pg_hba.conf", "no such", "invalid", "certificate")
"""Words in connection errors that waiting does not fix. libpq gives connection errors no SQLSTATE."""


class Store:
    """An open store. Several processes may open the same store, and several threads may share this object.

    Args:
        place: The backend; a path means a SQLite file.
        upgrade: Whether to migrate the schema to the latest revision.
        as_is: Open any supported revision without migrating it, to copy it or to append to its audit log.
        directories: The state directories that a centre with this store locks; by default that of a SQLite file.
            A migration first copies the store to ``store-REVISION.db`` in the first one, if there is any.

    Raises:
        BusyError: If the store needs a migration while a centre of another revision is running.
        ConfigError: If the database is not a store, or its schema is newer or, without ``upgrade``, needs a migration.
        StorageError: If it cannot be opened, or copied before a migration.
    """

    def __init__(
        self,
        place: Backend | Path,
        *,
        upgrade: bool = True,
        as_is: bool = False,
        directories: Sequence[Path] | None = None,
    ) -> None:
        self.place = SqliteFile(place) if isinstance(place, Path) else place
        self._thread_state = threading.local()
        self.engine = self.place.engine()
        self._reader = self.engine.execution_options(**options(self.place, writes=False))
        self._writer = self.engine.execution_options(**options(self.place, writes=True))
        self._routine_writer = self._writer.execution_options(is_routine=True)
        if directories is None:
            directories = [self.place.path.parent] if isinstance(self.place, SqliteFile) else []
        self._info = {"directory": directories[0]} if directories else {}
        """For ``Session.info``, so that views find the state directory."""
        with ExitStack() as on_error:
            on_error.callback(self.close)
            try:
                with translated_errors(self.place):
                    self._check_schema(upgrade, as_is, directories)
            except sqlalchemy.exc.DatabaseError as err:
                raise ConfigError(f"{self.place.words} is not a fedfleet store: {err.orig}") from err
            on_error.pop_all()

    @contextmanager
    def write(self) -> Iterator[Session]:
        """Open a write transaction, which commits at the end of the block and rolls back on an error.

        A transaction nested in another one in the same thread joins it, so that a change and its audit row are
        committed together or not at all.

        Raises:
            StorageError: If the database is unavailable, full or locked. If the connection failed during the
                commit, the transaction may have been committed.
        """
        with self._session(writes=True) as session:
            yield session

    def after_commit(self, effect: Callable[[], object]) -> None:
        """Call ``effect`` once this thread's write transaction is committed, or now if it has none.

        An action uses this for what must follow its change, because its own transaction may have joined a longer one.
        """
        if getattr(self._thread_state, "session", None) is None:
            effect()
        else:
            self._thread_state.effects.append(effect)

    @contextmanager
    def routine(self, is_routine: bool = True) -> Iterator[None]:
        """Let this thread's writes skip SQLite's sync, which doubles the bytes that an idle centre writes to disk.

        A power failure can lose such a transaction, but neither damages the store nor loses an earlier one.
        """
        self._thread_state.is_routine = is_routine
        try:
            yield
        finally:
            self._thread_state.is_routine = False

    @contextmanager
    def read(self) -> Iterator[Session]:
        """Open a read-only transaction on a consistent snapshot."""
        with self._session(writes=False) as session:
            yield session

    def watch(self) -> Watch:
        """Create a detector for changes by other connections."""
        return self.place.watch(self.engine)

    def close(self) -> None:
        """Close all connections."""
        self.engine.dispose()

    def revision(self) -> str | None:
        """Return the schema revision; ``None`` for an empty database."""
        with translated_errors(self.place), self.engine.connect() as connection:
            return schema.revision_of(connection)

    @contextmanager
    def _session(self, *, writes: bool) -> Iterator[Session]:
        outer: Session | None = getattr(self._thread_state, "session", None)
        if outer is not None:  # a second transaction would deadlock on SQLite
            yield outer
            outer.flush()
            return
        writer = self._routine_writer if getattr(self._thread_state, "is_routine", False) else self._writer
        engine = writer if writes else self._reader
        effects: list[Callable[[], object]] = []
        self._thread_state.effects = effects
        try:
            session = Session(engine, expire_on_commit=False, info=self._info)
            with translated_errors(self.place), session, session.begin():
                self._thread_state.session = session if writes else None
                yield session
        finally:
            self._thread_state.session = None
        for effect in effects:
            effect()

    def _check_schema(self, upgrade: bool, as_is: bool, directories: Sequence[Path]) -> None:
        found = self.revision()
        if found == REVISION:
            return
        if found is not None and found > REVISION:
            raise ConfigError(
                f"{self.place.words} has schema revision {found}, but this fl supports only up to {REVISION}",
                hint="install the newer fedfleet that wrote it",
            )
        if as_is and schema.has_audit_log(found):
            return
        if not upgrade:
            raise ConfigError(
                f"{self.place.words} has schema revision {found or 0}, but this fl needs {REVISION}",
                hint="use the fedfleet that wrote it, or start the centre once with this one",
            )
        schema.upgrade(self.place, self.engine, directories)


def _is_outage(err: StorageError) -> bool:
    """Return whether an error from opening a store means that it is temporarily unavailable."""
    driver_error = getattr(err.__cause__, "orig", None)
    if getattr(driver_error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY:  # another process is migrating it
        return True
    is_postgres = type(driver_error).__module__.startswith("psycopg")
    return is_postgres and not any(word in str(driver_error) for word in SETUP_ERRORS)


def wait_for_store(open_store: Callable[[], Store]) -> None:
    """Wait until the store can be opened, so that a process that starts during an outage does not crash repeatedly.

    Raises:
        ConfigError: If the URL or the schema is invalid.
        StorageError: If waiting would not help, for example with a wrong password.
    """
    last_message = ""
    while True:
        try:
            with liveness.long_step("migration"):
                open_store().close()
        except StorageError as err:
            if not _is_outage(err):
                raise
            if err.message != last_message:
                log.warning("waiting for the store: %s", err.message)
            last_message = err.message
            time.sleep(RETRY_S)
        else:
            return


def compare(store: Store) -> list[Any]:
    """Return the differences between a store's schema and ``tables``; empty if the migrations are complete."""
    from alembic.autogenerate import compare_metadata
    from alembic.migration import MigrationContext

    with store.engine.connect() as connection:
        return list(compare_metadata(MigrationContext.configure(connection), Base.metadata))
