"""Lets a resumed run wait for its sites, which after a restart of the centre reconnect at different times.

A request to an offline site fails at once, and a round selects from the online sites. Without this wait, the result of
a resumed run would depend on which sites were quickest. Simulated sites need no connection, and are not waited for.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from typing import Protocol, runtime_checkable

from fl.journal import events, expected_sites
from fl.journal.event_log import Journal
from fl.journal.participation import Absence
from fl.journal.state import RunState
from fl.system._formatting import join_names
from fl.system.text import counted

log = logging.getLogger(__name__)

POLL_S = 0.25


@runtime_checkable
class Reconnects(Protocol):
    """A transport whose sites connect over a network."""

    def _connected(self) -> Collection[str]:
        """Return the online sites that have reached the centre since it started."""
        ...


def await_reconnection(
    journal: Journal,
    connected: Callable[[], Collection[str]],
    timeout_s: float,
    *,
    has_crashed: bool,
    only: Collection[str] | None = None,
    say: Callable[[str], None] = log.info,
) -> set[str]:
    """Wait for the sites that the journal last knew to be online, and return those that did not connect in time.

    Args:
        journal: The run's journal. A new run has no such sites.
        connected: Returns the run's sites that are connected.
        timeout_s: The longest wait.
        has_crashed: Whether the previous process neither ended nor suspended the run. If the journal names no site yet,
            all that the centre expects in the run are then waited for.
        only: The sites that the run may still use; ``None`` for all.
        say: Reports the start of the wait, and its timeout.
    """
    sites, count = _last_online(journal.state)
    if has_crashed and not (sites or any(entry.opened for entry in journal.state.rounds.values())):
        sites = set(expected_sites.load(journal.directory))
    if only is not None:
        sites, count = sites.intersection(only), min(count - len(sites.difference(only)), len(only))
    clock, is_announced = journal.clock, False
    ends_s = clock.monotonic() + timeout_s
    while sites:
        present = connected()
        missing = sites.difference(present)
        if not missing and len(present) >= count:
            break
        awaited = join_names(sorted(missing)) or counted(count - len(present), "more site")
        if clock.monotonic() >= ends_s:
            say(f"continuing without {awaited}")
            return missing
        if not is_announced:
            say(f"waiting up to {timeout_s:g} s for {awaited} to reconnect")
            is_announced = True
        clock.sleep(POLL_S)
    return set()


def _last_online(state: RunState) -> tuple[set[str], int]:
    """Return the sites that were last online, and their number, which includes those that were never sampled."""
    entry = next((entry for _, entry in sorted(state.rounds.items(), reverse=True) if entry.opened), None)
    if entry is None:
        return {site for sums in state.sums.values() for recorded in sums[-1:] for site in recorded.survivors}, 0
    opened, lost = entry.opened[-1], _offline(entry.failed)
    sites = (state.training.selected | state.queries.selected) - _offline(state.training.absent)
    sites -= _offline(state.queries.absent)
    sites.update(opened.cohort, entry.evaluation.opened.cohort if entry.evaluation else ())
    return sites - lost, opened.online - len(lost)


def _offline(failures: Mapping[str, Absence | events.ReplyFailed]) -> set[str]:
    return {site for site, failure in failures.items() if failure.code in ("site_lost", "disk_full")}
