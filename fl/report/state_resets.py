"""Says which sites have continued without their state, and who chose that; see ``fl.aggregation.missing_state``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fl.protocol.tags import Tag, has_tag
from fl.report import formatting

if TYPE_CHECKING:
    from fl.journal.state import RunState


def reset_sites(state: RunState) -> list[str]:
    """Return the sites that have continued without their state by a user's choice. Their warnings have the rounds."""
    if not state.state_resets:
        return []
    return sorted(
        site
        for site, warnings in state.data_warnings.items()
        if any(has_tag(warning, Tag.STATE_RESET) for warning in warnings)
    )


def warnings(state: RunState) -> list[str]:
    """Return the run's warning about those choices, if there were any."""
    if not state.state_resets:
        return []
    choices = "; ".join(
        f"{choice.user} chose to continue without the missing site state up to round {choice.last_round}"
        for choice in state.state_resets
    )
    if sites := reset_sites(state):
        effect = "so the model differs from that of an undisturbed run"
        return [f"{choices}; {formatting.names(sites)} started again with an empty state, {effect}"]
    return [f"{choices}; no site has done so"]
