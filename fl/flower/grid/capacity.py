"""Checks, before a round's requests are sent, that the centre has the capacity to receive the updates."""

from __future__ import annotations

import logging
import math
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from fl.arrays import ArrayFile
from fl.console import human_bytes
from fl.errors import RunError
from fl.journal import live

log = logging.getLogger(__name__)

MIB = 1 << 20
_POLL_S = 1.0


def check_reply_size(number: int, reply_bytes: int, most_bytes: int | None) -> None:
    """Fail a round whose updates would exceed the gateway's size limit.

    Raises:
        RunError: With the configuration key and the required value.
    """
    if most_bytes is not None and reply_bytes > most_bytes:
        raise RunError(
            f"round {number}: an update has {human_bytes(reply_bytes)}, and gateway.reply_mib is {most_bytes // MIB}",
            hint=f"set it to {math.ceil(reply_bytes / MIB)} in server.toml, restart the centre, then fl run resume",
        )


def check_disk(number: int, model: ArrayFile, sites: int, gateway: Path | None, spare_bytes: int = 0) -> None:
    """Fail a round if a disk lacks space for one update per site, the next model and the strategy's state.

    Args:
        number: The round number.
        model: The round's model, in the journal.
        sites: The cohort size.
        gateway: The directory in which the gateway stores uploads, which may be on another disk.
        spare_bytes: The size of the files that uploads will overwrite. They exist only if both are on one disk.

    Raises:
        RunError: Naming the directory, what is free, and what is needed.
    """
    size, journal = model.layout.size_bytes, model.path.parent
    copies_needed = {journal: sites + 1 + len(list(journal.glob("state-*")))} | (
        {gateway: sites + 1} if gateway else {}
    )
    for directory, files in copies_needed.items():
        if (free := shutil.disk_usage(directory).free + spare_bytes) < files * size:
            raise RunError(
                f"round {number} needs {human_bytes(files * size)} for {files} files of the model's size, "
                f"and the disk of {directory} has {human_bytes(free)} free",
                hint="free space, then fl run resume; or lower round.cohort or journal.keep_models for the next run",
            )


def await_space(journal: Path, wait_s: float, check: Callable[[], None]) -> None:
    """Repeat a ``check_disk`` until it passes, and raise its error after ``wait_s``."""
    ends_at, is_waiting = time.monotonic() + wait_s, False
    while True:
        try:
            check()
            break
        except RunError as err:
            if time.monotonic() >= ends_at:
                raise
            if not is_waiting:
                is_waiting = True
                log.warning("waiting for disk space: %s", err.message)
                live.mark_full(journal)
        time.sleep(_POLL_S)
    if is_waiting:
        live.unmark_full(journal)
