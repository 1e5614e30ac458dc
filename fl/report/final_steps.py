"""Finds the sites that a run waits for after its last round, by the rules in ``fl.workflows.all_sites``."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from fl.config.run_kinds import external_sites

if TYPE_CHECKING:
    from fl.journal.state import RunState


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FinalSteps:
    """The steps of a training run after its last round."""

    sites: tuple[str, ...]
    """The awaited sites."""
    is_binding: bool
    """Whether the run fails, instead of completing without a site, when the wait has reached its limit."""


def final_steps(state: RunState, config: Mapping[str, Any]) -> FinalSteps | None:
    """Return a run's final steps; ``None`` if it has rounds left, has completed, or awaits no site."""
    has_all_rounds = state.stopped or 0 < state.planned_rounds <= state.committed_rounds
    if not has_all_rounds or state.is_app or state.status == "completed" or config.get("simulation") is not None:
        return None
    evaluation = config.get("evaluation", {})
    is_requested = evaluation.get("intervals") or config.get("baseline") is not None or config.get("personalisation")
    has_further_steps = is_requested or (state.initialised and state.initialised.local_tensors)
    if not has_further_steps and (state.has_no_evaluation or not evaluation.get("sites_every")):
        return None
    is_sampled = repr(evaluation.get("cohort", 1.0)) != "1.0"  # the integer 1 is a count
    is_binding = bool(has_further_steps or not is_sampled)
    closed = state.rounds[state.committed_rounds].closed
    sites: Collection[str] = state.trained if is_binding or closed is None else closed.survivors
    if state.evidence:
        sites = set(external_sites(config)).difference(state.external) or sites
    awaited = sorted(set(sites) - state.continued_without)
    return FinalSteps(sites=tuple(awaited), is_binding=is_binding) if awaited else None
