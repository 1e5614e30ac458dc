"""Derives from the journal which version of its state a site must use."""

from __future__ import annotations

from fl.journal.state import RoundState, RunState
from fl.protocol.operations import Personalise, asks_for_update, computes, is_interval_query, operation_of
from fl.protocol.port import Request
from fl.protocol.site_state import StateRef
from fl.runfile import RunConfig


def state_ref_for(config: RunConfig, state: RunState, site: str, request: Request) -> StateRef | None:
    """Return the reference to send with a request; ``None`` if the run uses no site state.

    A finished journal gives the same answer for a round's training and evaluation as it did during the run.
    """
    if not config._stores_at_sites or not computes(request):
        return None
    if not config.uses_site_state:  # the rounds stay as they are without a baseline
        operation = operation_of(request)
        has_results = isinstance(operation, Personalise) or is_interval_query(operation)
        return StateRef(run=state.run_id) if has_results else None
    if config.privacy:  # its rounds store no version
        return StateRef(run=state.run_id) if isinstance(operation_of(request), Personalise) else None
    last = state.committed_rounds
    if asks_for_update(request):
        last = request.round - 1
    elif request.phase == "evaluate" and request.round:
        last = request.round
    return last_aggregated(state, site, last)


def last_aggregated(state: RunState, site: str, last_round: int, *, first_round: int = 1) -> StateRef:
    """Return the version of a site's last update that was aggregated in these rounds."""
    for number in range(min(last_round, state.committed_rounds), first_round - 1, -1):
        if attempt := aggregated_attempt(state.rounds.get(number), site):
            return StateRef(
                run=state.run_id,
                round=number,
                attempt=attempt,
                history=state.rounds[number].histories.get(site, 0),
                present_history=state.round_offset,
                may_reset=any(number <= choice.last_round for choice in state.state_resets),
            )
    return StateRef(run=state.run_id, present_history=state.round_offset)


def aggregated_attempt(entry: RoundState | None, site: str) -> int:
    """Return the attempt in which a site computed the update that a round aggregated; 0 if there is none.

    An update that ``round.count_late`` carried over from an earlier request does not count.
    """
    if entry is None or entry.closed is None:
        return 0
    if entry.sum:
        return entry.sum.attempt if site in entry.sum.survivors else 0
    update = entry.landed.get(site)
    return update.attempt if update and not update.late_from and site in entry.closed.survivors else 0
