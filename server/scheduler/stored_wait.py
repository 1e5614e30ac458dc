"""What a suspended run waits for, as the run controller stores it in ``Run.wait`` for the views."""

from __future__ import annotations

import dataclasses
import json

from server.store.tables import Run

MAX_STORED_SITES = 100


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StoredWait:
    """The wait of a suspended run. Times are Unix times in seconds."""

    cause: str
    """See ``fl.journal.events.RunSuspended``."""
    sites: tuple[str, ...]
    """The sites that it waits for, at most ``MAX_STORED_SITES``."""
    num_sites: int
    since_s: float
    until_s: float | None
    """When enough training windows are open; for other causes, when the wait times out."""
    is_over: bool = False
    """Whether the run now only needs a slot."""
    outage: str = ""
    """Which sites are offline, and what others wait for in their clusters."""

    def to_json(self) -> str:
        """Serialise the wait."""
        return json.dumps(dataclasses.asdict(self))


def wait_of(run: Run) -> StoredWait | None:
    """Return what a queued run waits for; ``None`` if it only needs a slot, or is not queued."""
    if run.state != "queued" or not run.wait:
        return None
    fields = json.loads(run.wait)
    wait = StoredWait(**fields | {"sites": tuple(fields["sites"])})
    return None if wait.is_over else wait
