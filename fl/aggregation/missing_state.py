"""Stops a run whose sites lack the state that they must continue from, and records the choice to continue without it.

A site fails such a request before it computes anything (``fl.worker.state_versions``). Leaving that site out would
change the model too, so the run fails. After ``allow_reset``, the requests let a site start again with an empty state,
which it reports in a warning. For a Flower app, the centre notices the loss (``fl.flower.apps.client_state``).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from fl.aggregation.encoding import encoding_of
from fl.aggregation.site_state import last_aggregated
from fl.causes import Cause
from fl.errors import RunError
from fl.journal import events
from fl.journal.event_log import Journal, load_config
from fl.journal.state import RunState
from fl.protocol.operations import asks_for_update
from fl.protocol.port import Reply, Sites
from fl.runfile import RunConfig

OTHERS_WAIT_S = 60.0
"""How long a failing run waits for the other sites, so that it names all at once. A silent one is probably training."""
MAX_NAMED = 50
_HINT = "have the owners restore it, then fl run resume; or continue without it: fl run resume --reset-missing-state"


class MissingStateError(RunError):
    """Some sites lack their state."""


def is_possible(config: RunConfig) -> bool:
    """Return whether a run's sites keep anything between rounds: a task's state, or a rounding error."""
    return config.uses_site_state or encoding_of(config) is not None


def is_reported(reply: Reply) -> bool:
    """Return whether a site has failed a request because it lacks its state."""
    return reply.failure is not None and reply.failure.cause is Cause.STATE_MISSING


def is_still_needed(state: RunState, reply: Reply) -> bool:
    """Return whether a late reply's request named the site's current version. An outdated one is rightly deleted."""
    current = last_aggregated(state, reply.site, state.committed_rounds)
    return asks_for_update(reply.request) and current.round < reply.request.round


def with_others(
    journal: Journal, sites: Sites, first: Reply, arrived: Iterable[Reply], waiting: Collection[str]
) -> list[str]:
    """Return all sites that lack their state for the request of ``first``. The other replies are discarded.

    Args:
        journal: The run's journal.
        sites: The transport.
        first: The first such reply.
        arrived: The unread replies that have arrived with it.
        waiting: The sites that have not replied.
    """
    clock = journal.clock
    ends_at = clock.monotonic() + OTHERS_WAIT_S
    lacking = [first.site]
    silent = set(waiting)
    while True:
        for reply in arrived:
            if reply.site in silent and reply.request == first.request:
                silent.remove(reply.site)
                if is_reported(reply):
                    lacking.append(reply.site)
        left_s = ends_at - clock.monotonic()
        if not silent or left_s <= 0:
            return lacking
        arrived = sites.replies(min(clock.poll_s, left_s))


def error(journal: Journal, sites: Collection[str]) -> MissingStateError:
    """Return the error of a run in which these sites lack their state."""
    state = journal.state
    named = [
        f"{site} (round {last_aggregated(state, site, state.committed_rounds).round})"
        for site in sorted(sites)[:MAX_NAMED]
    ]
    more = f" and {len(sites) - len(named)} more" if len(sites) > len(named) else ""
    hint = _HINT
    if load_config(journal.directory).get("simulation") is not None:
        hint = "restore site-state/ in the journal, or start a new run"
    message = f"site state is missing or damaged at {', '.join(named)}{more}"
    return MissingStateError(message, hint=hint, code="state_missing", cause=Cause.STATE_MISSING)


def app_error(state: RunState, site: str) -> MissingStateError:
    """Return the error of a Flower app whose site has lost its ``context.state``."""
    message = f"{site} has lost the app's context.state"
    if state.resume_disabled:  # without the cause, for which reports and pages would offer to resume
        return MissingStateError(message, hint="start a new run", code="state_missing")
    return MissingStateError(message, hint=_HINT, code="state_missing", cause=Cause.STATE_MISSING)


def allow_reset(journal: Journal, user: str) -> None:
    """Record that sites may continue without the state that they have written so far. A later loss stops the run again.

    Raises:
        StorageError: If the write fails.
    """
    state = journal.state
    last_round = state.committed_rounds
    open_round = state.rounds.get(last_round + 1)
    if open_round and (open_round.landed or open_round.sum):  # these updates will be aggregated, and their state named
        last_round += 1
    choice = events.StateResetAllowed(last_round=last_round, user=user)
    if state.is_app or choice not in state.state_resets:  # an app's choices count by their order, not by their round
        journal.append(choice)
