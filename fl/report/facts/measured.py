"""Extract a round's metrics and the sites' resource usage from journal events, for ``fl.report.facts.history``."""

from __future__ import annotations

import math
import types
from collections.abc import Iterable, Sequence
from typing import Any

from fl.journal.state import RoundState
from fl.report.facts import Answer, Measured, Place


def measured(state: RoundState, answers: Sequence[Answer]) -> dict[Place, Measured]:
    """Return a round's metrics by source, with their range over the sites."""
    found: dict[Place, Measured] = {}
    if state.committed and state.closed:
        of_survivors = [state.landed[site].metrics for site in state.closed.survivors if site in state.landed]
        lowest, highest = _spread(of_survivors)
        found["training"] = Measured(
            num_examples=state.committed.num_examples,
            sites=len(state.closed.survivors),
            metrics=dict(state.committed.metrics),
            lowest=lowest,
            highest=highest,
        )
    for place in ("sites", "centre"):
        if (evaluated := state.evaluated.get(place)) is None:
            continue
        at_sites = [answer.metrics for answer in answers if answer.phase == "evaluate" and answer.outcome == "answered"]
        lowest, highest = _spread(at_sites if place == "sites" else [])
        found[place] = Measured(
            num_examples=evaluated.num_examples,
            sites=evaluated.sites if place == "sites" else 0,
            metrics=dict(evaluated.metrics),
            lowest=lowest,
            highest=highest,
        )
    return found


def _spread(metrics: Iterable[dict[str, float]]) -> tuple[dict[str, float], dict[str, float]]:
    lowest: dict[str, float] = {}
    highest: dict[str, float] = {}
    for values in metrics:
        for name, value in values.items():
            if not math.isfinite(value):
                continue
            lowest[name] = min(value, lowest.get(name, value))
            highest[name] = max(value, highest.get(name, value))
    return lowest, highest


def machine(report: dict[str, Any]) -> dict[str, Any]:
    """Extract device and resource usage from a site's report. It is untrusted, so wrongly typed values are skipped."""
    facts: dict[str, Any] = {}
    for name in ("device", "precision"):
        if isinstance(value := report.get(name), str):
            facts[name] = value
    for name in ("samples_per_s", "peak_memory_bytes", "energy_j", "cpu_s", "wall_s", "out_of_memory"):
        value = report.get(name)
        if isinstance(value, int | float) and not isinstance(value, bool):
            facts[name] = value
    return facts


SIMULATED: dict[str, type | types.UnionType] = {
    "simulated_s": int | float,
    "down_s": int | float,
    "compute_s": int | float,
    "up_s": int | float,
    "down_bytes": int | float,
    "up_bytes": int | float,
    "link": str,
    "hostile": str,
}
"""Properties of a simulated site in one round: total, download, compute and upload time in seconds; bytes in each
direction; and the names of its network profile and its attack."""


def simulated(report: dict[str, Any]) -> dict[str, Any]:
    """Extract the ``SIMULATED`` properties from a site's report; empty for a real site."""
    if "simulated_s" not in report and "hostile" not in report:
        return {}
    return {
        name: report[name]
        for name, kind in SIMULATED.items()
        if isinstance(report.get(name), kind) and not isinstance(report[name], bool)
    }
