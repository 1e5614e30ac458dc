"""Finds the statistics that a starting run may reuse for its scaling; see ``fl.workflows.earlier_scaling``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from sqlalchemy import select

from fl.protocol.study import DEFAULT_DATASET
from fl.queries import Moments
from fl.workflows import earlier_scaling
from fl.workflows.analytics import RESULT
from server.scheduler.states import DELETED
from server.store import Store
from server.store.tables import Run, Site

MAX_RUNS = 200
"""How many of the project's latest runs are searched."""

_ABOUT_COLUMNS = (Moments.kind, "statistics", "analysis")
"""The questions whose cohorts a site compares with that of the scaling."""


def prepare(store: Store, runs: Path, run: Run) -> None:
    """Offer a run the newest result of its project for the same data and split, unless it has its own.

    Args:
        store: The database of runs.
        runs: The directory of the journals.
        run: The run that is about to start.

    Raises:
        StorageError: If the offer cannot be written.
    """
    journal = runs / run.name
    if not earlier_scaling.may_reuse(run.run_file) or (journal / RESULT).exists():
        return
    datasets = [run.dataset] if run.dataset not in ("", DEFAULT_DATASET) else ["", DEFAULT_DATASET]
    others = select(Run).where(Run.project == run.project, Run.dataset.in_(datasets), Run.number != run.number)
    others = others.where(Run.state != DELETED, Run.category != "evaluation").order_by(Run.number.desc())
    with store.read() as session:
        run_files = {other.name: other.run_file for other in session.scalars(others.limit(MAX_RUNS))}
        revoked = set(session.scalars(select(Site.id).where(Site.state == "revoked")))
    results = {name: result for name in run_files if (result := _masked_result(runs / name))}
    # A reused result stands for a query that is older than all of these, unless its run is among them.
    oldest_first = list(reversed(results.values()))
    oldest_first.sort(key=lambda result: earlier_scaling.REUSED_FROM not in result)
    inputs = earlier_scaling.inputs_of(run.run_file)
    earlier_scaling.discard(journal)
    for name, result in results.items():
        is_same = result["question"] == Moments.kind and earlier_scaling.inputs_of(run_files[name]) == inputs
        if is_same and revoked.isdisjoint(result["sites"]):
            source = result.get(earlier_scaling.REUSED_FROM, name)
            cohorts = [earlier["sites"] for earlier in oldest_first]
            earlier_scaling.Offer(run=source, result=result, cohorts=cohorts).save(journal)
            return


def _masked_result(journal: Path) -> dict[str, Any] | None:
    """Return a run's result, if it is an exact, masked one about columns."""
    try:
        result: dict[str, Any] = json.loads((journal / RESULT).read_bytes())
        is_exact = result["secure"] and "privacy" not in result
        return result if is_exact and result["question"] in _ABOUT_COLUMNS and result["sites"] else None
    except (OSError, ValueError, KeyError, TypeError):  # most runs have none, and a backup may have left it out
        return None
