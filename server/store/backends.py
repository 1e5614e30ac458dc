"""The store's two database backends, SQLite and PostgreSQL. ``server.store.database`` hides their differences.

On both, write transactions are serialised by a lock taken at their start, readers see a consistent snapshot without
blocking, and committed data survives a power failure.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

import sqlalchemy
from sqlalchemy import event
from sqlalchemy.exc import ArgumentError, DBAPIError
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from fl.errors import ConfigError, StorageError
from fl.system.files import read_secret
from fl.system.installation import installing
from server.store.outages import is_outage

BUSY_MS = 15_000
"""How long a writer waits for the lock."""
VARIABLE = "FEDFLEET_STORE_URL"
DRIVER = "postgresql+psycopg"
WRITER_LOCK_ID = 0x6665_6466_6C74  # an arbitrary advisory lock ID that no other application uses
CONNECT_S = 5
ABANDONED_AFTER_MS = 60_000
"""PostgreSQL ends a write transaction that is idle for this long, so that a lost client does not keep the lock."""
MIGRATION_LOCK_MS, MIGRATION_S = 600_000, 6 * 3600.0
"""A migration's wait for a lock, which another process's migration may hold, and its deadline per statement."""
LOCK_NOT_AVAILABLE = "55P03"
HOST_LIST = re.compile(r"(?P<start>\w[\w+]*://(?:[^/]*@)?)(?P<hosts>[^/@?]+,[^/@?]+)(?P<rest>/[^@]*)")
"""libpq's syntax for several hosts, which SQLAlchemy 2.1 does not parse."""


class Watch(Protocol):
    """Detects changes to a store. Its methods raise ``StorageError`` if the store is unavailable."""

    def version(self) -> object:
        """Return a value that changes whenever another connection commits, and possibly at other times."""

    def revision(self) -> int:
        """Return the revision counter of site admissions (``server.store.rows.bump_revision``)."""


class Backend(Protocol):
    """A database backend and its location."""

    @property
    def words(self) -> str:
        """The location for use in messages, without a password."""

    @property
    def hint(self) -> str:
        """The hint shown when the database is unusable."""

    def engine(self) -> sqlalchemy.Engine:
        """Create the SQLAlchemy engine.

        Raises:
            StorageError: If the database cannot be opened.
        """

    def watch(self, engine: sqlalchemy.Engine) -> Watch:
        """Create a change detector."""


@dataclasses.dataclass(frozen=True, slots=True)
class SqliteFile:
    """A SQLite file, created with mode 0600 if needed. Its directory must exist."""

    path: Path

    @property
    def words(self) -> str:
        """See ``Backend``."""
        return str(self.path)

    @property
    def hint(self) -> str:
        """See ``Backend``."""
        return "check that its disk is not full"

    def engine(self) -> sqlalchemy.Engine:
        """See ``Backend``."""
        try:
            os.close(os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600))  # SQLite's own files get the same mode
        except OSError as err:
            raise StorageError(f"cannot open {self.path}: {err.strerror}") from err
        engine = sqlalchemy.create_engine(f"sqlite:///{self.path}", connect_args={"timeout": BUSY_MS / 1000})
        event.listen(engine, "connect", _set_up)
        event.listen(engine, "begin", _begin_sqlite)
        return engine

    def watch(self, engine: sqlalchemy.Engine) -> Watch:
        """See ``Backend``."""
        return _SqliteWatch(self)


@dataclasses.dataclass(frozen=True, slots=True)
class Postgres:
    """A database on PostgreSQL 13 or later, owned by the connecting user."""

    url: sqlalchemy.URL = dataclasses.field(repr=False)

    @property
    def words(self) -> str:
        """See ``Backend``."""
        query = self.url.normalized_query
        hosts = (self.url.host or ",".join(query.get("host", ())) or "this machine").split(",")
        ports = str(self.url.port or ",".join(query.get("port", ()))).split(",")
        pairs = zip(hosts, ports * len(hosts), strict=False)
        return f"PostgreSQL {self.url.database} at " + ",".join(
            f"{host}:{port}" if port else host for host, port in pairs
        )

    @property
    def hint(self) -> str:
        """See ``Backend``."""
        return "check that PostgreSQL is running and that its disk is not full"

    def engine(self) -> sqlalchemy.Engine:
        """See ``Backend``."""
        try:
            from server.store import postgres
        except ImportError as err:
            raise ConfigError("PostgreSQL needs psycopg", hint=installing.command("postgres")) from err
        try:
            engine = postgres.create_engine(self.url, connect_s=CONNECT_S)
        except ArgumentError as err:
            hint = "postgresql://USER:PASSWORD@HOST1:PORT1,HOST2:PORT2/DATABASE"
            raise ConfigError(f"the URL of {self.words} has an invalid list of hosts and ports", hint=hint) from err
        event.listen(engine, "begin", _begin_postgres)
        return engine

    def watch(self, engine: sqlalchemy.Engine) -> Watch:
        """See ``Backend``."""
        return _PostgresWatch(self, engine)


def select_backend(path: Path, url_file: Path | None = None) -> Backend:
    """Select the backend: ``FEDFLEET_STORE_URL``, else the URL in ``url_file`` (mode 0600), else SQLite at ``path``.

    Raises:
        ConfigError: If the file is unreadable or readable by other users, or the URL is not a PostgreSQL URL.
    """
    text, origin = os.environ.get(VARIABLE, ""), VARIABLE
    if not text and url_file is not None:
        text, origin = read_secret(url_file), str(url_file)
    return from_url(text, origin) if text else SqliteFile(path)


def from_url(text: str, origin: str) -> Postgres:
    """Parse a PostgreSQL URL. Error messages never quote the URL, because it may contain a password.

    Raises:
        ConfigError: If it is not a PostgreSQL URL.
    """
    hint = "postgresql://USER:PASSWORD@HOST/DATABASE"
    try:
        url = _parse_url(text.strip())
    except (ArgumentError, ValueError) as err:
        raise ConfigError(f"{origin} does not contain a database URL", hint=hint) from err
    if url.drivername not in ("postgresql", "postgres", DRIVER) or not url.database:
        raise ConfigError(f"{origin}: {url.drivername} is not PostgreSQL, or the URL names no database", hint=hint)
    return Postgres(url.set(drivername=DRIVER))


def _parse_url(text: str) -> sqlalchemy.URL:
    if not (found := HOST_LIST.fullmatch(text)):
        return sqlalchemy.make_url(text)
    servers = [sqlalchemy.make_url(f"postgresql://{server}") for server in found["hosts"].split(",")]
    hosts = ",".join(server.host or "" for server in servers)
    ports = ",".join(str(server.port or "") for server in servers)
    url = sqlalchemy.make_url(found["start"] + found["rest"])
    return url.update_query_dict({"host": hosts, **({"port": ports} if ports.strip(",") else {})})


@contextlib.contextmanager
def translated_errors(place: Backend) -> Iterator[None]:
    """Convert the errors of an unavailable, full or locked database to ``StorageError``."""
    try:
        yield
    except PoolTimeoutError as err:
        raise StorageError(f"cannot use {place.words}: all connections are busy", hint=place.hint) from err
    except DBAPIError as err:
        if is_outage(err):
            raise unusable(place, err.orig) from err
        raise


def unusable(place: Backend, err: BaseException | None) -> StorageError:
    """Build the error for a failed database operation."""
    if getattr(err, "sqlstate", None) == LOCK_NOT_AVAILABLE:
        return StorageError(
            f"cannot use {place.words}: timed out waiting for a lock that another transaction holds",
            hint="retry in a minute; if it persists, find the transaction in pg_stat_activity and end it",
        )
    reason = str(err).strip().partition("\n")[0]
    return StorageError(f"cannot use {place.words}: {reason}", hint=place.hint)


class _SqliteWatch:
    """Uses ``PRAGMA data_version`` on a dedicated connection, which changes whenever another connection commits."""

    def __init__(self, place: SqliteFile) -> None:
        self._place = place
        self._db = sqlite3.connect(place.path, isolation_level=None, check_same_thread=False, timeout=BUSY_MS / 1000)

    def version(self) -> object:
        return self._scalar("PRAGMA data_version")

    def revision(self) -> int:
        return self._scalar("SELECT value FROM revision")

    def _scalar(self, query: str) -> int:
        try:
            found = self._db.execute(query).fetchone()
        except sqlite3.Error as err:
            raise unusable(self._place, err) from err
        return int(found[0]) if found else 0


class _PostgresWatch:
    """PostgreSQL has no such counter, so this reads the revision itself over a pooled connection."""

    def __init__(self, place: Postgres, engine: sqlalchemy.Engine) -> None:
        self._place, self._engine = place, engine.execution_options(isolation_level="AUTOCOMMIT")

    def version(self) -> object:
        return self.revision()

    def revision(self) -> int:
        from server.store import postgres

        with translated_errors(self._place), self._engine.connect() as connection:
            postgres.set_deadline(connection)
            query = "SELECT (SELECT value FROM revision), pg_is_in_recovery()"
            revision, is_standby = connection.exec_driver_sql(query).one()
            if is_standby:  # a pooler can switch servers without closing the connection
                connection.invalidate()
                raise StorageError(f"cannot use {self._place.words}: it is a standby", hint="connect to the primary")
            return int(revision or 0)


def options(place: Backend, *, writes: bool) -> dict[str, Any]:
    """Return the execution options for a read or write transaction."""
    if isinstance(place, Postgres):
        # A writer reads after taking the lock, so it needs READ COMMITTED to see the previous writer's changes.
        return {"writes": writes, "isolation_level": "READ COMMITTED" if writes else "REPEATABLE READ"}
    return {"writes": writes}


def _set_up(connection: sqlite3.Connection, _: object) -> None:
    connection.isolation_level = None  # the driver would begin transactions late, and not at all for DDL
    for pragma in ("journal_mode=WAL", "synchronous=FULL", "foreign_keys=ON", f"busy_timeout={BUSY_MS}"):
        connection.execute(f"PRAGMA {pragma}")


def _begin_sqlite(connection: sqlalchemy.Connection) -> None:
    wanted = connection.get_execution_options()
    if writes := wanted.get("writes", False):
        driver: Any = connection.connection.driver_connection
        driver.execute(f"PRAGMA synchronous={'NORMAL' if wanted.get('is_routine') else 'FULL'}")
    connection.exec_driver_sql("BEGIN IMMEDIATE" if writes else "BEGIN")


def _begin_postgres(connection: sqlalchemy.Connection) -> None:
    from server.store import postgres

    wanted = connection.get_execution_options()
    if not wanted.get("writes", False):
        return
    lock_ms, deadline_s = (MIGRATION_LOCK_MS, MIGRATION_S) if wanted.get("migrates") else (BUSY_MS, postgres.QUERY_S)
    postgres.set_deadline(connection, deadline_s)
    # SET LOCAL ends with the transaction, so it is safe behind a pooler. These limits make the server release the lock
    # after the client has given up or disappeared.
    connection.exec_driver_sql(
        f"SET LOCAL lock_timeout = {lock_ms}; SET LOCAL statement_timeout = {round(deadline_s * 1000)}; "
        f"SET LOCAL idle_in_transaction_session_timeout = {ABANDONED_AFTER_MS}; "
        f"SELECT pg_advisory_xact_lock({WRITER_LOCK_ID})"
    )
