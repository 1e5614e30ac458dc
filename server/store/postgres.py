"""PostgreSQL connections on which every wait has a deadline. ``server.store.backends`` imports this module on demand.

The deadlines are enforced in the client. A frozen server or proxy enforces no ``statement_timeout``, and its kernel
still acknowledges packets, so TCP keepalives and ``tcp_user_timeout`` do not detect it either.

Connections keep no session state and send no ``options``, so they work through PgBouncer in transaction mode.
"""

from __future__ import annotations

import selectors
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

import psycopg
import sqlalchemy
from psycopg.abc import PQGen
from sqlalchemy import event
from sqlalchemy.engine import ExceptionContext

T = TypeVar("T")

PING_S = 5.0
"""Deadline for a trivial query, such as the check of a pooled connection."""
QUERY_S = 25.0
"""Deadline for other queries. It restarts whenever data is transferred, so it does not limit the size of a result."""
POOL_WAIT_S = 10.0
HUNG_AFTER_S = 1.0
"""A connection attempt that fails after this long has timed out; a refused one fails sooner."""
PROBE_WAIT_S = 0.25


class Connection(psycopg.Connection[Any]):
    """A connection that closes itself if the server stays silent for ``deadline_s`` during an operation."""

    deadline_s = PING_S

    def wait(self, gen: PQGen[T], *args: Any, **kwargs: Any) -> T:
        """Run an operation. All I/O of an open connection passes through this method (psycopg 3.2 and 3.3)."""
        try:
            return super().wait(_with_deadline(gen, self.deadline_s, self._is_ready), *args, **kwargs)
        except TimeoutError as err:
            self.pgconn.finish()  # SQLAlchemy then discards all connections in the pool
            raise psycopg.OperationalError(f"no response within {self.deadline_s:g} s") from err

    def _is_ready(self, events: int) -> bool:
        """Ask the socket itself, because early releases of psycopg 3.2 report an expired interval as readiness."""
        with selectors.PollSelector() as selector:
            selector.register(self.pgconn.socket, events)
            return bool(selector.select(timeout=0))


def _with_deadline(operation: PQGen[T], deadline_s: float, is_ready: Callable[[int], bool]) -> PQGen[T]:
    """Wrap an operation, which psycopg resumes with the socket's readiness, or with 0 after each polling interval."""
    active_at = time.monotonic()
    try:
        wanted = next(operation)
        while True:
            ready = yield wanted
            if ready and is_ready(wanted):
                active_at = time.monotonic()
            elif time.monotonic() - active_at > deadline_s:
                raise TimeoutError
            wanted = operation.send(ready)
    except StopIteration as end:
        result: T = end.value
        return result


class _Connector:
    """Opens the connections of one engine.

    While the server hangs, only one thread at a time waits for it and the others fail, so that requests do not queue
    up behind blocked threads. Of several hosts, the one that last worked is tried first.
    """

    def __init__(self) -> None:
        self._probe = threading.Lock()
        self._timeout_error = ""
        self._last_host = ("", "")

    def connect(self, _dialect: object, _record: object, args: Any, parameters: dict[str, Any]) -> Connection:
        if not (error := self._timeout_error):
            return self._open(args, parameters)
        if not self._probe.acquire(timeout=PROBE_WAIT_S):
            raise psycopg.OperationalError(error)
        try:
            return self._open(args, parameters)
        finally:
            self._probe.release()

    def _open(self, args: Any, parameters: dict[str, Any]) -> Connection:
        started_at = time.monotonic()
        try:
            # Prepared statements are session state, which PgBouncer before 1.21 does not track.
            connection = Connection.connect(*args, prepare_threshold=None, **self._reordered(parameters))
        except psycopg.OperationalError as err:
            self._timeout_error = str(err) if time.monotonic() - started_at > HUNG_AFTER_S else ""
            raise
        self._timeout_error, self._last_host = "", (connection.info.host, connection.pgconn.port.decode())
        return connection

    def _reordered(self, parameters: dict[str, Any]) -> dict[str, Any]:
        hosts, ports = (str(parameters.get(key, "")).split(",") for key in ("host", "port"))
        if len(hosts) == 1 or "hostaddr" in parameters:
            return parameters
        last_host, last_port = self._last_host
        pairs = sorted(
            zip(hosts, ports if len(ports) > 1 else ports * len(hosts), strict=True),
            key=lambda pair: pair not in ((last_host, last_port), (last_host, "")),
        )
        return parameters | {"host": ",".join(host for host, _ in pairs), "port": ",".join(port for _, port in pairs)}


def create_engine(url: sqlalchemy.URL, *, connect_s: int) -> sqlalchemy.Engine:
    """Create an engine. The URL's parameters override the defaults."""
    defaults = {
        "application_name": "fedfleet",
        "connect_timeout": connect_s,  # per host
        "target_session_attrs": "primary",  # a standby may not have received a revocation yet
        # These close idle connections to a lost host, and keep the others open through firewalls.
        "keepalives_idle": 30,
        "keepalives_interval": 10,
        "tcp_user_timeout": 60_000,
    }
    engine = sqlalchemy.create_engine(
        url,
        pool_pre_ping=True,  # the server may have restarted
        pool_size=10,
        max_overflow=30,  # as many as the API's threads
        pool_timeout=POOL_WAIT_S,
        connect_args={key: value for key, value in defaults.items() if key not in url.query},
    )
    event.listen(engine, "do_connect", _Connector().connect)
    event.listen(engine, "checkout", lambda connection, *_: _set_deadline(connection, QUERY_S))
    event.listen(engine, "checkin", lambda connection, *_: _set_deadline(connection, PING_S))  # codespell:ignore
    event.listen(engine, "handle_error", _disconnect_from_standby)
    return engine


def set_deadline(connection: sqlalchemy.Connection, deadline_s: float | None = None) -> None:
    """Change a connection's deadline until it returns to the pool. The default is that of a trivial query."""
    _set_deadline(connection.connection.driver_connection, deadline_s or PING_S)


def _set_deadline(connection: Connection | None, deadline_s: float) -> None:
    if connection is not None:
        connection.deadline_s = deadline_s


def _disconnect_from_standby(context: ExceptionContext) -> None:
    """Reconnect if the server refuses writes, because a failover may have made another server the primary."""
    if isinstance(context.original_exception, psycopg.errors.ReadOnlySqlTransaction):
        context.is_disconnect = True


def has_session(engine: sqlalchemy.Engine) -> bool:
    """Return whether a connection keeps its server process between transactions, as ``LISTEN`` requires.

    A pooler in transaction mode gives one connection different processes, or two connections the same process.
    """
    engine = engine.execution_options(isolation_level="AUTOCOMMIT")
    with engine.connect() as first, engine.connect() as second:
        seen = [
            (connection is first, connection.exec_driver_sql("SELECT pg_backend_pid()").scalar())
            for connection in (first, first, second, first, second, second) * 2
        ]
    return len(set(seen)) == len({pid for _, pid in seen}) == 2
