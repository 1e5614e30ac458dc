"""The format of the log files that fedfleet's processes write, and the fields that their records carry.

A record is ``TIME LEVEL [FIELDS] LOGGER: MESSAGE``. ``FIELDS`` is a JSON object with the run, round and site. It comes
before the message and further lines are indented, so that text in a message can forge neither a field nor a record.
``fl.system.logs.log_stream`` reads these files.

A record gets its fields from its formatter, from ``extra``, and from its template: ``"round %d committed"`` sets
``round``, ``"site %s"`` sets ``site``, ``"run %s"`` sets ``run`` (the name) and ``"run %d"`` sets ``run_id``.
"""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Mapping
from pathlib import Path

from fl.system.files import state_directory

SERVERAPP_LOG_ENV_VAR = "FEDFLEET_SERVERAPP_LOG"
"""Set by the centre: the file to which ServerApps append their records."""
FIELDS = ("run", "run_id", "round", "site")
INDENT = "    "

_PLACEHOLDER = re.compile(r"(?:\b(run|round|site) )?%[-#+ 0-9.]*([a-zA-Z%])")


class RecordFormatter(logging.Formatter):
    """Formats a record for a log file.

    Args:
        fields: Fields of every record.
    """

    def __init__(self, fields: Mapping[str, object] | None = None) -> None:
        super().__init__("%(name)s: %(message)s")
        self._fields = fields or {}

    def format(self, record: logging.LogRecord) -> str:
        """Return the record's lines."""
        fields = {**self._fields, **_fields_of(record)}
        tag = f"{json.dumps(fields, default=str, separators=(',', ':'))} " if fields else ""
        text = state_directory.abbreviate(super().format(record)).replace("\n", f"\n{INDENT}")
        return f"{self.formatTime(record)} {record.levelname} {tag}{text}"


def configure() -> None:
    """Log to stderr, which the supervisor has redirected to the process's log file."""
    handler = logging.StreamHandler()
    handler.setFormatter(RecordFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logging.captureWarnings(capture=True)
    for name in ("grpc", "httpx"):  # at INFO, httpx logs each request's URL, which may be a secret
        logging.getLogger(name).setLevel(logging.WARNING)


def file_handler(path: Path, fields: Mapping[str, object] | None = None) -> logging.Handler:
    """Return a handler that appends to a file, readable only by its owner, and adds fields to each record."""
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600))
    handler = logging.FileHandler(path, encoding="utf-8", errors="replace")
    handler.setFormatter(RecordFormatter(fields))
    return handler


def _fields_of(record: logging.LogRecord) -> dict[str, object]:
    fields: dict[str, object] = {}
    if isinstance(record.args, tuple):
        placeholders = [found for found in _PLACEHOLDER.findall(str(record.msg)) if found[1] != "%"]
        for (name, conversion), value in zip(placeholders, record.args, strict=False):
            if name:
                fields.setdefault("run_id" if (name, conversion) == ("run", "d") else name, value)
    return fields | {name: value for name in FIELDS if (value := getattr(record, name, None)) is not None}
