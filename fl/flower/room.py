"""Whether the centre can take what it is about to ask for: found out before any site has worked for it."""

from __future__ import annotations

import math
import shutil
from pathlib import Path

from fl.arrays import ArrayFile
from fl.console import human_bytes
from fl.errors import RunError

MIB = 1 << 20


def check_bound(number: int, reply_bytes: int, most_bytes: int | None) -> None:
    """Refuse a round whose updates the gateway would.

    Raises:
        RunError: Naming the key and the value that would do.
    """
    if most_bytes is not None and reply_bytes > most_bytes:
        raise RunError(
            f"round {number}: an update has {human_bytes(reply_bytes)}, and gateway.reply_mib is {most_bytes // MIB}",
            hint=f"set it to {math.ceil(reply_bytes / MIB)} in server.toml, start the centre again, then fl run resume",
        )


def check_disk(number: int, model: ArrayFile, sites: int, gateway: Path | None) -> None:
    """Refuse a round for which a disk has no room: an update of each site, the next model and the strategy's state.

    Args:
        number: The round's.
        model: Its model, in the journal.
        sites: How many are asked.
        gateway: Where updates arrive, which may be another disk.

    Raises:
        RunError: Naming the directory, what is free, and what is needed.
    """
    size, journal = model.layout.size_bytes, model.path.parent
    needs = {journal: sites + 1 + len(list(journal.glob("state-*")))} | ({gateway: sites + 1} if gateway else {})
    for directory, files in needs.items():
        if (free := shutil.disk_usage(directory).free) < files * size:
            raise RunError(
                f"round {number} needs {human_bytes(files * size)} for {files} files of the model's size, "
                f"and the disk of {directory} has {human_bytes(free)} free",
                hint="make room, then fl run resume; or lower round.cohort or journal.keep_models for the next run",
            )
