"""Holds the start of runs until their sites have reconnected, so that no result depends on which site was quickest.

After a restart of the centre, every run waits for its sites that were online before, up to ``round.rejoin_s`` from
that restart. A run that is resumed at another time, as after a crash of SuperLink or a restore, waits likewise from
that time. A site that has been away since the restart is not awaited a second time.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Collection

from sqlalchemy import select

from fl.aggregation.waiting.wait_rule import Availability, Requirement, Wait, decide
from fl.errors import StorageError
from fl.journal import reconnecting
from fl.journal.app_run import AppRun
from fl.runfile import RoundConfig
from fl.system.files import write_atomic
from fl.system.text import join_names
from server.home import Home
from server.scheduler import space
from server.scheduler.submissions import Submissions
from server.store import Store, site_revisions
from server.store.tables import GatewayHeartbeat, Run, Site

log = logging.getLogger(__name__)

RECENT_S = 60.0
"""A site that left this shortly before a stop or an interruption may have been part of it, as in ``fl up``."""
POLL_S = 0.5

_KNOWN_SITES = select(
    Site.id, Site.seen_s, Site.changed_s, Site.disconnected_s, site_revisions.is_incompatible().label("is_incompatible")
).where(
    Site.state == "active",
    Site.seen_s.is_not(None),
    ~space.is_site_full(),
    select(GatewayHeartbeat).exists(),  # without a gateway, nothing records that a site has left
)


class Reconnection:
    """Decides which runs must not start yet. Create it when the centre starts."""

    def __init__(self, store: Store, home: Home, submissions: Submissions, *, now: Callable[[], float]) -> None:
        self._store = store
        self._submissions = submissions
        self._now = now
        self._runs = home.runs
        self._stop_file = home.control / "stopped"
        self._restart_s = now()
        self._connected: Collection[str] = ()
        self._polled_s = -math.inf
        stopped_s = math.inf
        with contextlib.suppress(OSError, ValueError):
            stopped_s = float(self._stop_file.read_bytes())
            self._stop_file.unlink()
        with store.read() as session:
            self._not_back = {
                site.id
                for site in session.execute(_KNOWN_SITES)
                if site.disconnected_s is None or site.disconnected_s > stopped_s - RECENT_S
            }

    def begin(self) -> None:
        """Count the wait from now, when the rest of the centre is up too."""
        self._restart_s = self._now()

    def record_stop(self) -> None:
        """Store the time of an orderly stop, for the next start."""
        with contextlib.suppress(StorageError):
            write_atomic(self._stop_file, str(self._now()), sync=False)

    def holds(self, run: Run, app: AppRun | None) -> bool:
        """Return whether a run must wait, and record its missing sites for the status and the run.

        Raises:
            UnreachableError: If SuperLink does not respond.
        """
        now_s = self._now()
        self._restart_s = min(self._restart_s, now_s)  # the clock may be set back
        directory = self._runs / run.name
        rejoin_s = run.run_file.get("round", {}).get("rejoin_s", RoundConfig().rejoin_s)
        resumed_s = run.changed_s if run.lives and not run.wait else None
        earlier = reconnecting.load(directory)
        if not earlier and now_s >= max(self._restart_s, resumed_s or 0.0) + rejoin_s:
            return False
        expected_since_s = self._expected_since_s(resumed_s)
        missing = sorted(self._missing(expected_since_s.keys() & self._submissions.eligible_sites(run, app)))
        since_s = max((expected_since_s[site] for site in missing), default=now_s)
        requirement = Requirement(rejoin_left_s=since_s + rejoin_s - now_s)
        is_held = isinstance(decide(Availability(returning=len(missing)), requirement, now_s), Wait)
        hold = reconnecting.Hold(missing, since_s, since_s + rejoin_s) if missing else None
        if hold != earlier:
            reconnecting.save(directory, hold)
        if is_held and not earlier and reconnecting.load(directory):  # not at each tick, if the write fails
            log.info("run %s waits up to %g s for %s to reconnect", run.name, rejoin_s, join_names(missing))
        return is_held

    def _expected_since_s(self, resumed_s: float | None) -> dict[str, float]:
        """Return the sites that should be connected, each with the start of the wait for it."""
        with self._store.read() as session:
            sites = session.execute(_KNOWN_SITES).all()
        since_s = {}
        for site in sites:
            has_left_again = (site.disconnected_s or 0.0) > self._restart_s
            if site.id in self._not_back and not has_left_again:
                since_s[site.id] = self._restart_s
                if site.seen_s < self._restart_s:
                    continue
            # A site that was just readmitted, as after a restore, could not connect until then.
            last_s = max(site.disconnected_s or math.inf, site.changed_s)
            if resumed_s is not None and last_s > resumed_s - RECENT_S and not site.is_incompatible:
                since_s[site.id] = max(resumed_s, since_s.get(site.id, 0.0))
        return since_s

    def _missing(self, sites: set[str]) -> set[str]:
        if sites and abs(self._now() - self._polled_s) >= POLL_S:
            self._connected = self._submissions.connected_sites()
            self._polled_s = self._now()
            self._not_back.difference_update(self._connected)  # a later absence is not due to the restart
        return sites.difference(self._connected)
