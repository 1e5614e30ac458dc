"""The model server's access log: one JSON line per request, without any text that the client has chosen."""

from __future__ import annotations

import dataclasses
import datetime
import io
import json
import logging
import logging.handlers
import os
import sys
from pathlib import Path

from fl.config.fields import field_values
from fl.system.files.file_errors import writing

log = logging.getLogger(__name__)

MAX_BYTES, OLD_FILES = 20 * 1024**2, 5


@dataclasses.dataclass(slots=True, kw_only=True)
class Access:
    """One request. A field stays empty if it is unknown.

    Attributes:
        client: The peer's address.
        token: The name of its token.
        route: The route's name. The path is not logged, because a client could put a record's ID into it.
        model: The model, if the server has it.
    """

    client: str = ""
    token: str = ""
    method: str = ""
    route: str = ""
    model: str = ""
    version: int = 0
    status: int = 0
    rows: int = 0
    duration_ms: float = 0.0


class AccessLog:
    """Appends to a file that is rotated by size, or to stdout for ``-``. A failed write never fails a request.

    Raises:
        StorageError: If the file cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self.problem = ""
        with writing(path):
            self._handler: logging.Handler = (
                logging.StreamHandler(sys.stdout)
                if str(path) == "-"
                else _PrivateFile(path, maxBytes=MAX_BYTES, backupCount=OLD_FILES)
            )
        self._handler.handleError = _raise_again  # type: ignore[method-assign]

    def write(self, access: Access) -> None:
        """Log a request."""
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
        try:
            self._handler.emit(logging.makeLogRecord({"msg": json.dumps({"time": now, **field_values(access)})}))
        except OSError as err:
            was_working, self.problem = not self.problem, f"cannot write the access log: {err.strerror}"
            if was_working:
                log.error("%s; requests are still answered", self.problem)
        else:
            self.problem = ""

    def close(self) -> None:
        """Close the file."""
        try:
            self._handler.close()
        except OSError as err:
            log.error("the end of the access log is lost: %s", err.strerror)


class _PrivateFile(logging.handlers.RotatingFileHandler):
    def _open(self) -> io.TextIOWrapper:
        return open(self.baseFilename, "a", encoding="utf-8", opener=lambda path, flags: os.open(path, flags, 0o600))


def _raise_again(record: logging.LogRecord) -> None:
    """Replaces a handler's ``handleError``, which would print a traceback for each request."""
    raise
