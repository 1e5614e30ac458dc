"""The sites for whose reconnection the scheduler holds a run's start, in a transient file beside the journal.

The status shows them. If they do not return, the file remains for the run, which then does not wait for them again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Callable
from pathlib import Path

from fl.errors import StorageError
from fl.system.files import write_atomic
from fl.system.text import join_names

FILE = "reconnecting.json"


@dataclasses.dataclass(frozen=True, slots=True)
class Hold:
    """The awaited sites, and the Unix times at which the wait began and ends."""

    sites: list[str]
    since_s: float
    until_s: float


def save(directory: Path, hold: Hold | None) -> None:
    """Replace or remove the file. The wait itself does not depend on this write."""
    with contextlib.suppress(StorageError, OSError):
        if hold is None:
            (directory / FILE).unlink()
        else:
            write_atomic(directory / FILE, json.dumps(dataclasses.asdict(hold)), sync=False)


def load(directory: Path) -> Hold | None:
    """Return a run's hold, which may have expired."""
    try:
        return Hold(**json.loads((directory / FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return None


def take_absent(directory: Path, say: Callable[[str], None]) -> set[str]:
    """At a run's start, report and return the sites that were awaited in vain, and remove the file."""
    hold = load(directory)
    if hold is None:
        return set()
    save(directory, None)
    say(f"continuing without {join_names(hold.sites)}, which did not reconnect")
    return set(hold.sites)
