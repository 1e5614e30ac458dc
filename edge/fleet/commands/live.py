"""Show a rollout's progress: a live table on a terminal, otherwise events and periodic reports."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from rich.live import Live
from rich.table import Table

from edge.fleet.rollout.state import RolloutState
from fl import console

COLOURS = {
    "done": "green",
    "unchanged": "green",
    "failed": "red",
    "unhealthy": "red",
    "deferred": "yellow",
    "waiting for approval": "yellow",
    "rolled back": "yellow",
}
MAX_ROWS = 30
"""Row limit on a terminal. Sites that are in progress or have a problem are shown first."""
_REPORT_EVERY_S = 60.0


def table(state: RolloutState, *, most: int | None = None) -> Table:
    """Return a table of the sites, grouped by wave."""
    rows = [(wave.name, name) for wave in state.waves for name in wave.sites]
    if most is not None and len(rows) > most:
        rows.sort(key=lambda row: state.sites[row[1]].status in ("waiting", "done", "unchanged"))
        rows = rows[:most]
    sites = state.sites
    cells = [(wave, name, sites[name].status, sites[name].step or sites[name].reason) for wave, name in rows]
    return console.Table(("wave", "site", "status", "detail"), cells).to_rich(title=title(state), colours=COLOURS)


def title(state: RolloutState) -> str:
    """Return a one-line summary: fleet, version, status and the number of sites in each status."""
    counts = ", ".join(f"{count} {status}" for status, count in state.counts().items())
    return f"{state.fleet} {state.version}: {state.status}; {counts}"


def _periodic_report(state: RolloutState) -> Callable[[], None]:
    """Return a function that prints the sites in progress, unless it has done so recently."""
    reported_s = time.monotonic()

    def report() -> None:
        nonlocal reported_s
        if time.monotonic() - reported_s < _REPORT_EVERY_S:
            return
        reported_s = time.monotonic()
        active = [name for name, site in state.sites.items() if site.status in ("staging", "releasing", "released")]
        for name in active[:MAX_ROWS]:
            site = state.sites[name]
            console.say(f"{name}: {site.step or site.status}")

    return report


@contextlib.contextmanager
def live_progress(state: RolloutState) -> Iterator[tuple[Callable[[str], None], Callable[[], None]]]:
    """Display a rollout while it runs.

    Yields:
        A function that prints a line, and a function to call when the state has changed.
    """
    if not console.err.is_terminal:
        yield console.say, _periodic_report(state)
        return
    last = 0.0
    with Live(table(state, most=MAX_ROWS), console=console.err, auto_refresh=False) as live:

        def changed() -> None:
            nonlocal last
            if time.monotonic() - last > 0.1:
                last = time.monotonic()
                live.update(table(state, most=MAX_ROWS), refresh=True)

        yield console.say, changed
        live.update(table(state, most=MAX_ROWS), refresh=True)
