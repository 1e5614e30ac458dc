"""Shows what a run's sites are doing, in the terminal and in a notebook."""

from __future__ import annotations

import math
from html import escape
from typing import TYPE_CHECKING

from fl.config.names import printable
from fl.report.condition import headline

if TYPE_CHECKING:
    from server.views.run.activity import Activity
    from server.views.run.runs import RunDetail

MAX_ROWS = 20
MAX_FOLLOWED_SITES = 5
QUIET_S = 30.0
"""A follower prints nothing about requests that change their state sooner, and prints at most this often."""
QUIET_START_S = 120.0
"""The same for a site that is starting, which takes a while even for a short task."""


def rows(activity: Activity, limit: int = MAX_ROWS) -> list[tuple[str, str]]:
    """Return the first sites with their status texts, and the counts if there are more."""
    shown = [(site.site, printable(site.words)) for site in activity.sites[:limit]]
    total = sum(activity.counts.values())
    if total > len(shown):
        shown.append((f"all {total:,}", activity.words))
    return shown


def as_html(run: RunDetail) -> str:
    """Return a run's status and a table of its sites."""
    status = f"<p><b>{escape(run.row.name)}</b> {escape(headline(run.row.label, run.row.words))}</p>"
    if run.activity is None:
        return status
    cells = "".join(f"<tr><th>{escape(site)}</th><td>{escape(words)}</td></tr>" for site, words in rows(run.activity))
    return f"{status}<table><tr><th>site</th><th>activity (times in UTC)</th></tr>{cells}</table>"


class Follower:
    """Decides when to print the sites' activity. It uses this computer's monotonic clock, not the centre's."""

    def __init__(self) -> None:
        self._activity: Activity | None = None
        self._due_s: dict[tuple[str, float | None], float] = {}
        self._printed_s = -math.inf

    def update(self, activity: Activity | None, now_s: float) -> None:
        """Record the current activity."""
        self._activity = activity
        earlier = self._due_s
        self._due_s = {}
        for site in activity.sites if activity else ():
            if site.submitted_s is not None:
                key = (site.site, site.since_s)
                quiet_s = QUIET_START_S if site.state == "starting" else QUIET_S
                self._due_s[key] = earlier.get(key, now_s + quiet_s)

    def due_lines(self, now_s: float) -> list[str]:
        """Return the lines to print now. The caller drops those that it has printed before."""
        due_s = max(min(self._due_s.values(), default=math.inf), self._printed_s + QUIET_S)
        if self._activity is None or now_s < due_s:
            return []
        self._printed_s = now_s
        return [f"{site}: {words}" for site, words in rows(self._activity, MAX_FOLLOWED_SITES)]
