"""Keeps the expected errors of a stopped or paused ServerApp out of its run's log.

SuperLink stops a run by revoking its task's token. Flower ends the process at the first status 401, but then still
uploads the last log lines and the task's output. Those calls fail too, one of them with a traceback from its thread.
"""

from __future__ import annotations

import logging
import threading

import httpx

from fl.flower.wire.lease import HEARTBEAT

RUNTIME_API = HEARTBEAT.rpartition("/")[0] + "/"


def silence_revoked_token() -> None:
    """Hide these two errors in this process from now on."""
    report = threading.excepthook

    def report_others(failure: threading.ExceptHookArgs) -> None:
        if not _is_revoked(failure.exc_value):
            report(failure)

    threading.excepthook = report_others
    logging.getLogger("flwr").addFilter(_is_unexpected)


def _is_revoked(err: BaseException | None) -> bool:
    if not isinstance(err, httpx.HTTPStatusError):
        return False
    return err.response.status_code == httpx.codes.UNAUTHORIZED and err.request.url.path.startswith(RUNTIME_API)


def _is_unexpected(record: logging.LogRecord) -> bool:
    return not (str(record.msg).startswith("Failed to push task output") and "401 Unauthorized" in record.getMessage())
