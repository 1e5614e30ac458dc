"""What a task pod waits for in its cluster. The runner records it, and the link reports it."""

from __future__ import annotations

import contextlib
import dataclasses
import json

from edge.home import Home
from edge.spool import datagrams
from fl.errors import StorageError
from fl.system.files import write_atomic

FILE = "runner/pending-pod.json"
"""In the directory that a starting runner empties."""


@dataclasses.dataclass(frozen=True, slots=True)
class Awaited:
    """Each field is a key of ``fl.protocol.pod_room.AWAITED``, or empty."""

    by_task: str = ""
    """For the pod of the current task."""
    by_reservation: str = ""
    """For the pod of a task that was postponed."""


def read(home: Home) -> Awaited:
    """Return what the site's pods wait for."""
    try:
        return Awaited(**json.loads((home.path / FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return Awaited()


def update(home: Home, **fields: str) -> None:
    """Set some fields, and have the link report a change."""
    before = read(home)
    after = dataclasses.replace(before, **fields)
    if after == before:
        return
    with contextlib.suppress(StorageError, OSError):
        if after == Awaited():  # which also works on a full disk
            (home.path / FILE).unlink()
        else:
            write_atomic(home.path / FILE, json.dumps(dataclasses.asdict(after)), mode=0o600, sync=False)
    datagrams.send(home.link_socket, {"pending_pod": True})
