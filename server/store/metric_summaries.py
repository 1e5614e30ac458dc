"""Maintain ``metric_summaries``, so that the run list sorts by a metric without reading every round of every run."""

from __future__ import annotations

import math
from collections.abc import Iterable

from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from server.store.tables import Metric, MetricSummary, Run

Point = tuple[str, str, int, float]
"""Place, name, round and value."""


def update(session: Session, run: int, points: Iterable[Point]) -> None:
    """Account for values that this transaction has added to a run's ``metrics``, or has replaced there."""
    if not (added := list(points)):
        return
    stored = session.scalars(select(MetricSummary).where(MetricSummary.run == run))
    known = {(row.place, row.name): row for row in stored}
    if any((row := known.get((place, name))) and number <= row.round for place, name, number, _ in added):
        rebuild(session, run)  # a replaced value may have been the lowest or highest
    else:
        _add(session, run, known, added)


def rebuild(session: Session, run: int) -> None:
    """Recompute a run's summaries from its ``metrics``."""
    session.flush()
    session.execute(delete(MetricSummary).where(MetricSummary.run == run))
    found = session.execute(select(Metric.place, Metric.name, Metric.round, Metric.value).where(Metric.run == run))
    _add(session, run, {}, [(place, name, number, value) for place, name, number, value in found])


def _add(session: Session, run: int, known: dict[tuple[str, str], MetricSummary], points: list[Point]) -> None:
    # As in fl.journal.best_round, a Flower app's evaluation of its initial model is never the best.
    first_round = 1 if session.get_one(Run, run).is_app else 0
    for place, name, number, value in sorted(points, key=lambda point: point[2]):
        row = known.get((place, name))
        if row is None:
            row = known[place, name] = MetricSummary(run=run, place=place, name=name)
            session.add(row)
        row.round, row.last = number, value
        if math.isfinite(value) and number >= first_round:
            row.lowest = value if row.lowest is None else min(row.lowest, value)
            row.highest = value if row.highest is None else max(row.highest, value)
    session.flush()
