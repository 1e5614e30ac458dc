"""Tells an unavailable database from a statement that the database rejects."""

from __future__ import annotations

from sqlalchemy import exc


def is_outage(error: exc.SQLAlchemyError) -> bool:
    """Return whether the database is unreachable, busy or full, so that the same statement may succeed later."""
    if isinstance(error, exc.DBAPIError) and error.connection_invalidated:
        return True
    return isinstance(error, (exc.OperationalError, exc.TimeoutError, exc.DisconnectionError))
