"""The latest hang of each of the centre's processes, for the status and the metrics.

Each process has a file in ``control/hangs/``, because the supervisor does not open the store, and because the scheduler
and the gateway find hangs too.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import time

from fl.errors import FLError
from fl.system.files import write_atomic
from fl.system.processes.hangs import SHOWN_FOR_S, Hang
from server.home import Home

DIRECTORY = "hangs"
SERVERAPP = "serverapp"
SUPERVISOR = "supervisor"
PROCESSES = ("superlink", "superlink executor", "fork server", SERVERAPP, "gateway", "control plane", SUPERVISOR)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """The latest of a process's recent hangs, with their number and the time of the first."""

    process: str
    reason: str
    is_replaced: bool
    at_s: float
    since_s: float
    count: int = 1


def record(home: Home, hang: Hang) -> None:
    """Record a hang that has just been found."""
    now_s = time.time()
    entry = Record(process=hang.process, reason=hang.reason, at_s=now_s, since_s=now_s, is_replaced=hang.is_replaced)
    for earlier in recent(home, now_s):
        if earlier.process == hang.process:
            entry = dataclasses.replace(entry, count=earlier.count + 1, since_s=earlier.since_s)
    directory = home.control / DIRECTORY
    text = json.dumps(dataclasses.asdict(entry))
    with contextlib.suppress(OSError, FLError):  # a full disk must not stop the supervision
        home.control.mkdir(mode=0o700, exist_ok=True)
        directory.mkdir(mode=0o700, exist_ok=True)
        write_atomic(directory / f"{hang.process}.json", text, mode=0o600, sync=False)


def recent(home: Home, now_s: float) -> list[Record]:
    """Return the hangs that are still shown."""
    found = []
    for path in sorted((home.control / DIRECTORY).glob("*.json")):
        with contextlib.suppress(OSError, ValueError, TypeError):
            entry = Record(**json.loads(path.read_text(encoding="utf-8")))
            if abs(now_s - entry.at_s) < SHOWN_FOR_S:  # the clock may have been set back
                found.append(entry)
    return found
