"""Count bytes and calls per site and run in memory. The gateway process periodically flushes them to the registry."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable


@dataclasses.dataclass(slots=True)
class Count:
    """A site's traffic in one run. Run 0 collects the calls that belong to no run."""

    up_bytes: int = 0
    down_bytes: int = 0
    calls: int = 0


class Counters:
    """Counts since the last ``drain``, and totals since the gateway started."""

    def __init__(self) -> None:
        self.total = Count()
        self.refused = 0
        """Number of refused calls."""
        self._counts: dict[tuple[str, int], Count] = {}

    def add(self, site: str, run_id: int, *, up: int = 0, down: int = 0, calls: int = 0) -> None:
        """Count bytes and calls of a site."""
        for count in (self._counts.setdefault((site, run_id), Count()), self.total):
            count.up_bytes += up
            count.down_bytes += down
            count.calls += calls

    def drain(self, write: Callable[..., None], *, only_runs: bool = False) -> None:
        """Pass the counts to ``write`` (``SiteRegistry.count``) and reset them; ``only_runs`` holds back run 0."""
        counts, self._counts = self._counts, {}
        for (site, run_id), count in counts.items():
            if only_runs and run_id == 0:
                self._counts[site, run_id] = count
                continue
            write(site, run_id, up=count.up_bytes, down=count.down_bytes, calls=count.calls)
