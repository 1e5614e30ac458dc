"""Wakes a run's sites from standby while SuperLink and the ServerApp start.

Otherwise a runner starts for its first message, and most sites get that only after one of them has created the model.
The notice is only a hint: it names neither the run nor its code, and a site that misses it just starts later.
"""

from __future__ import annotations

from collections.abc import Iterable

from fl.config import share_or_count
from fl.flower.grid.gateway_client import GatewayClient
from fl.journal.app_run import AppRun
from server.home import Home
from server.scheduler.submissions import Submissions
from server.store.tables import Run

MIN_COHORT_FRACTION = 0.5
"""With a smaller cohort, most of the sites would import torch in vain."""


class WakeUp:
    """Sends one notice for each start of a run, so that a run that cannot start keeps no site awake."""

    def __init__(self, home: Home, submissions: Submissions) -> None:
        self._home = home
        self._submissions = submissions
        self._announced: set[tuple[int, float]] = set()

    def retain(self, runs: Iterable[Run]) -> None:
        """Forget all runs except these, which are about to start."""
        self._announced.intersection_update(map(_start_of, runs))

    def announce(self, run: Run, app: AppRun | None) -> None:
        """Wake the sites that a run may use. This does not call SuperLink, which may be in standby itself."""
        if _start_of(run) in self._announced:
            return
        self._announced.add(_start_of(run))
        sites = self._submissions.eligible_sites(run, app)
        table = run.run_file.get("measure") or run.run_file.get("round", {})
        cohort_size = share_or_count(table.get("cohort", 1.0), len(sites))
        if cohort_size >= MIN_COHORT_FRACTION * len(sites):
            GatewayClient(self._home.socket).announce_run(sorted(sites))


def _start_of(run: Run) -> tuple[int, float]:
    return run.number, run.changed_s
