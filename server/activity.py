"""The unanswered requests of all sites, in a transient file that the gateway writes and the views read."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Iterable
from pathlib import Path

from fl.config.fields import field_values
from fl.errors import StorageError
from fl.protocol.activity import State
from fl.system.files import write_atomic

FILE = "activity.json"
REFRESH_S = 10.0
"""While there are requests, the gateway writes the file at least this often."""
MAX_AGE_S = 3 * REFRESH_S


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteRequest:
    """One unanswered request. Times are Unix times on the centre's clock, and runs have Flower's IDs."""

    site: str
    run_id: int
    message_type: str
    round: int | None = None
    stage: str = ""
    """The stage of secure aggregation, if any."""
    state: State
    submitted_s: float
    started_s: float | None = None
    """When it left the queue."""
    working_s: float | None = None
    """When its task began."""
    since_s: float
    """When it entered its state."""
    fraction: float | None = None
    """The fraction done, in tenths, if the site reports it."""
    busy_with: int = 0
    """For a queued request: the run that has the site; 0 if that is unknown."""
    waits_for: str = ""
    """For a request that is queued in the site's cluster instead: a key of ``fl.protocol.pod_room.AWAITED``."""


def save(root: Path, requests: Iterable[SiteRequest], now_s: float) -> None:
    """Replace the file in the centre's state directory. A full disk only leaves the status without these details."""
    document = {"at_s": now_s, "requests": [field_values(request) for request in requests]}
    with contextlib.suppress(StorageError, OSError):
        write_atomic(root / FILE, json.dumps(document), mode=0o600, sync=False)


def load(root: Path, now_s: float) -> list[SiteRequest]:
    """Return the requests; none if the gateway has stopped writing them."""
    try:
        document = json.loads((root / FILE).read_bytes())
        if now_s - document["at_s"] > MAX_AGE_S:
            return []
        return [SiteRequest(**fields | {"state": State(fields["state"])}) for fields in document["requests"]]
    except (OSError, ValueError, TypeError, KeyError):
        return []
