"""Checks the sites' training windows for ``fl run start``: prints when the first round can start, or fails early."""

from __future__ import annotations

import datetime
import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from fl import console
from fl.aggregation import cohort
from fl.aggregation.waiting.time_limits import untimed_deadline_s
from fl.errors import ConfigError
from fl.protocol.hours import Spans, first_overlap_s, next_s
from fl.runfile.timeouts import Timeouts
from fl.system.text import counted

if TYPE_CHECKING:
    from fl.runfile import RunConfig
    from server.client import Client

MAX_SHOWN = 20
"""Maximum number of sites in the table."""
MIN_OVERLAP_S = 60.0
"""Minimum overlap of the sites' training windows for a run without secure aggregation."""


def announce(client: Client, config: RunConfig, labels: Mapping[str, str], *, start_s: float = 0.0) -> None:
    """Print the training windows and the earliest start of round 1, unless all sites are available at the start.

    Args:
        client: The control plane client.
        config: The run's configuration.
        labels: Labels that the run's sites must have.
        start_s: The run's earliest start, as a Unix time.

    Raises:
        ConfigError: If too few training windows overlap in the next days.
    """
    hours = dict(hours_by_site(client, config, labels))
    now_s, least_s, minimum = max(time.time(), start_s), MIN_OVERLAP_S, 1
    if config.secagg:
        from fl.secagg.parameters import MIN_SITES

        minimum = MIN_SITES
        if not hours:
            console.warn(f"no site is enrolled, and a masked run needs {MIN_SITES}")
        least_s = untimed_deadline_s(config.round)
    opens_at_s = {site: next_s(spans, least_s=least_s, now_s=now_s) for site, spans in hours.items()}
    opens_at_s = {site: opens_s for site, opens_s in opens_at_s.items() if opens_s > now_s}
    needed = cohort.min_sites_online(config.round, 0, minimum=minimum)
    if not opens_at_s or len(hours) < needed:
        return
    _show(hours, opens_at_s, now_s)
    opens_s = first_overlap_s(hours, hours, needed, least_s=least_s, now_s=now_s)
    if opens_s is None:
        raise ConfigError(
            f"no {needed} sites have training windows that overlap for {least_s / 60:.0f} min in the next days",
            hint="ask the owners for a common window"
            + ("; or set a shorter round.deadline_s" if config.secagg else ""),
        )
    if opens_s > now_s:
        console.say(
            f"round 1 can begin at {_clock(opens_s, now_s)}, "
            f"when {counted(needed, 'site is in its', 'sites are in their')} training windows"
        )
        timeouts = Timeouts.of(config.round)
        if opens_s - now_s > timeouts.owner_s:
            console.say(f"the run will time out before then: {timeouts.owner_key} is {timeouts.owner_s:g}")
        return
    open_for_s = config.round.open_for_s
    then = (
        "each round stays open for them"
        if open_for_s
        else "rounds continue without them, unless round.open_for_s is set"
    )
    first = (
        f", {len(opens_at_s)} from {_clock(min(opens_at_s.values()), now_s)} on"
        if min(opens_at_s.values()) < float("inf")
        else ""
    )
    console.say(f"{len(hours) - len(opens_at_s)} of {len(hours)} sites are available now{first}; {then}")


def hours_by_site(client: Client, config: RunConfig, labels: Mapping[str, str]) -> Iterator[tuple[str, Spans | None]]:
    """Yield the training windows of the run's sites."""
    for row in client.site_hours():
        if labels.items() <= row.labels.items() and (not config.round.sites or row.id in config.round.sites):
            yield row.id, row.hours


def _show(hours: Mapping[str, Spans | None], opens_at_s: Mapping[str, float], now_s: float) -> None:
    shown = sorted(hours, key=lambda site: (site not in opens_at_s, site))[:MAX_SHOWN]
    width = max(map(len, shown))
    for site in shown:
        spans = hours[site]
        windows = "any hour" if spans is None else ", ".join(_span(span, now_s) for span in spans[:3]) or "none"
        console.say(f"{site:{width}}  {windows}")
    if len(hours) > len(shown):
        console.say(f"{'…':{width}}  and {counted(len(hours) - len(shown), 'more site')}")


def _span(span: tuple[float, float], now_s: float) -> str:
    return f"{_clock(span[0], now_s)}–{datetime.datetime.fromtimestamp(span[1]):%H:%M}"


def _clock(at_s: float, now_s: float) -> str:
    """Format a Unix time as local time, with the weekday unless it is today."""
    at, now = datetime.datetime.fromtimestamp(at_s), datetime.datetime.fromtimestamp(now_s)
    return f"{at:%H:%M}" if at.date() == now.date() else f"{at:%a %H:%M}"
