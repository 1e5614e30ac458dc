"""The entry points that replace Flower's programs at the centre; see ``docs/design/flower.md``.

``server.processes.superlink`` writes a script for each, which only calls it. The supervisor imports this module, so a
fault here stops the centre's start. Everything else is imported by the entry points.

Flower's executor discards a ServerApp's output, and SuperLink hands the task of a ServerApp that never reported back to
the next one, without end. A ServerApp that cannot start therefore logs why, and leaves a note for the scheduler.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import logging
import os
import time
from pathlib import Path

from fl.errors import StorageError
from fl.system.files import write_atomic
from fl.system.logs import log_records

_NOTE = "launch-failure"
"""The file, beside the ServerApps' log, with the latest ``LaunchFailure``."""
_MAX_CAUSE_CHARS = 300

log = logging.getLogger(__name__)


@dataclasses.dataclass(frozen=True, slots=True)
class LaunchFailure:
    """A ServerApp that ended before Flower could report on it. Its run is unknown, because only Flower has its id."""

    id: str
    """Differs for each failure."""
    cause: str


def superlink() -> None:
    """Run ``flower-superlink``. Its output is SuperLink's log, and the supervisor reports its exit."""
    from fl.flower.wire.superlink import main

    main()


def serverapp() -> None:
    """Run ``flwr-serverapp``."""
    try:
        from fl.flower.wire import task_token
        from fl.flower.wire.lease import keep_alive

        task_token.restore()
        gc.disable()
        with keep_alive():
            from fl.flower.serverapp_process import main
        gc.freeze()
        gc.enable()
    except Exception as err:
        _report(f"{type(err).__name__}: {err}")
        raise
    try:
        main()
    except Exception as err:
        _report(type(err).__name__)  # the message may be about this run, and the note is shown for any run
        raise


def last_failure(directory: Path) -> LaunchFailure | None:
    """Return the latest failure of the ServerApps whose log is in this directory, if there was one."""
    try:
        return LaunchFailure(*(directory / _NOTE).read_text(encoding="utf-8").split("\n", 1))
    except (OSError, ValueError, TypeError):  # missing, or empty after a power failure
        return None


def _report(cause: str) -> None:
    """Log the current exception, and leave the note. Each may fail alone, as on a full disk."""
    if not (name := os.environ.get(log_records.SERVERAPP_LOG_ENV_VAR)):
        return
    with contextlib.suppress(OSError):
        log.addHandler(log_records.file_handler(Path(name)))
        log.exception("a ServerApp could not start")
    line = " ".join(cause.encode(errors="replace").decode().split())[:_MAX_CAUSE_CHARS]
    with contextlib.suppress(StorageError):
        write_atomic(Path(name).with_name(_NOTE), f"{os.getpid()} {time.time_ns()}\n{line}", mode=0o600, sync=False)
